"""``SecondMoments``: tells Adam how large the gradients of other workers are, with few bytes.

A worker that never sees some word or class has tiny gradients for it, which Adam turns into full
steps. These outweigh the steps of the workers that do see it. So now and then workers average the
means of the rows and columns of each second moment, and raise their own to at least the product:

    v = max(v, rows · columnsᵀ / mean of rows)

Source of the factors: Shazeer and Stern, Adafactor (arXiv 1804.04235).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from localsgd.comm import codecs
from localsgd.comm.contract import Array, Communicator

_KEYS = ("exp_avg_sq", "square_avg")
# Rows and columns of vectors and of thin matrices would be about as many bytes as a round.
_MOST_SHARE = 1 / 16


class SecondMoments:
    """A companion of rounds, for an optimizer of numpy or torch."""

    words = "second moments"

    def __init__(self, optim: Any) -> None:
        self._optim = optim

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Nothing can differ: what is sent depends only on the shapes of the parameters."""

    def join(self, group: Communicator, weight: float | None) -> None:
        matrices = list(self._matrices())
        if not matrices:
            return
        sizes = [size for shape, _ in matrices for size in (shape[0], math.prod(shape[1:]))]
        means = np.zeros(sum(sizes), np.float32)
        parts = np.split(means, np.cumsum(sizes)[:-1])
        known = [
            (moment, rows, columns)
            for (_, moment), rows, columns in zip(matrices, parts[::2], parts[1::2], strict=True)
            if moment is not None
        ]
        for moment, rows, columns in known:
            rows[:] = _on_host(moment.mean(tuple(range(1, moment.ndim))))
            columns[:] = _on_host(moment.mean(0)).ravel()
        # A worker with NaN is left to the guard.
        np.nan_to_num(means, copy=False, posinf=0)
        group.allreduce(means, "mean", codec=codecs.E5M2(), label=self.words)
        for moment, rows, columns in known:
            if rows.any():
                _raise_to(moment, rows / rows.mean(), columns)

    def _matrices(self) -> Iterator[tuple[tuple[int, ...], Any]]:
        """The shape of every parameter that takes part, and its second moment if it has one."""
        optim, state = self._optim, self._optim.state
        named = {name: it[name] for it in getattr(optim, "arenas", ()) for name in it.names}
        for param in (param for group in optim.param_groups for param in group["params"]):
            shape = tuple((named[param] if isinstance(param, str) else param).shape)
            if shape and 0 < shape[0] + math.prod(shape[1:]) <= _MOST_SHARE * math.prod(shape):
                own = state.get(param, {})
                moment: Any = next((own[key] for key in _KEYS if key in own), None)
                # Not one that is quantized, factored, sharded or complex.
                is_plain = type(moment).__name__ in ("ndarray", "Tensor") and moment.shape == shape
                yield shape, moment if is_plain and "float" in str(moment.dtype) else None


def _on_host(values: Any) -> Array:
    return np.asarray(values if isinstance(values, np.ndarray) else values.float().cpu())


def _raise_to(moment: Any, rows: Array, columns: Array) -> None:
    rows, columns = rows.reshape(-1, *[1] * (moment.ndim - 1)), columns.reshape(moment.shape[1:])
    if isinstance(moment, np.ndarray):
        np.maximum(moment, rows * columns, out=moment)
    else:
        moment.clamp_(min=moment.new_tensor(rows) * moment.new_tensor(columns))
