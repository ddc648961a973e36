"""``SecondMoments``: tells Adam how large the gradients of other workers are, with few bytes.

A worker that never sees some word or class has tiny gradients for it, which Adam turns into full
steps. These outweigh the steps of the workers that do see it. So now and then workers average the
means of the rows and columns of each second moment, and raise their own to at least the product:

    v = max(v, rows · columnsᵀ / mean of rows)

A new job of ``SharedDiLoCo`` continues from the same factors.

Source of the factors: Shazeer and Stern, Adafactor (arXiv 1804.04235).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from localsgd.comm import codecs
from localsgd.comm.communicator import Array, Communicator
from localsgd.tuning.adam_state import has_second_moment, second_moment, store_second_moment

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
        matrices = [
            (shape, state)
            for shape, state in self._each()
            if shape and 0 < shape[0] + math.prod(shape[1:]) <= _MOST_SHARE * math.prod(shape)
        ]
        if not matrices:
            return
        sizes = [size for shape, _ in matrices for size in (shape[0], math.prod(shape[1:]))]
        means = np.zeros(sum(sizes), np.float32)
        parts = np.split(means, np.cumsum(sizes)[:-1])
        known = [
            (state, rows, columns)
            for (_, state), rows, columns in zip(matrices, parts[::2], parts[1::2], strict=True)
            if state is not None
        ]
        for state, rows, columns in known:
            rows[:], columns[:] = _means(state)
        # A worker with NaN is left to the guard.
        np.nan_to_num(means, copy=False, posinf=0)
        group.allreduce(means, "mean", codec=codecs.E5M2(), label=self.words)
        for state, rows, columns in known:
            if rows.mean() > 0:
                _raise_to(state, rows / rows.mean(), columns)

    @property
    def exist(self) -> bool:
        """Whether the optimizer has any yet."""
        return any(state is not None for _, state in self._each())

    @property
    def length(self) -> int:
        """That of a summary."""
        return sum(1 + sum(_sides(shape)) for shape, _ in self._each())

    def summary(self) -> Array:
        """For each parameter its number of steps, and the means of its rows and columns."""
        found = np.zeros(self.length, np.float32)
        for state, (steps, rows, columns) in self._in(found):
            steps[:], (rows[:], columns[:]) = float(state.get("step", 0)), _means(state)
        return found

    def continue_from(self, summary: Array, factor: float) -> None:
        """Gives a new optimizer the steps of a summary, and ``factor`` times its moments."""
        for state, (steps, rows, columns) in self._in(summary):
            if rows.mean() > 0:
                _raise_to(state, rows / rows.mean(), factor * columns)
                if "step" in state:
                    state["step"] += int(steps[0])

    def _in(self, summary: Array) -> Iterator[tuple[dict[str, Any], list[Array]]]:
        """The state of each parameter with a second moment, and its parts of a summary."""
        end = 0
        for shape, state in self._each():
            rows, columns = _sides(shape)
            part = summary[end : (end := end + 1 + rows + columns)]
            if state is not None and rows * columns:
                yield state, np.split(part, [1, 1 + rows])

    def _each(self) -> Iterator[tuple[tuple[int, ...], dict[str, Any] | None]]:
        """The shape of every parameter, and its state if that has a second moment."""
        optim, states = self._optim, self._optim.state
        named = {name: it[name] for it in getattr(optim, "arenas", ()) for name in it.names}
        for param in (param for group in optim.param_groups for param in group["params"]):
            shape = tuple((named[param] if isinstance(param, str) else param).shape)
            state = states.get(param, {})
            yield shape, state if has_second_moment(state, shape) else None


def _sides(shape: tuple[int, ...]) -> tuple[int, int]:
    """The numbers of rows and columns."""
    return math.prod(shape[:1]), math.prod(shape[1:])


def _means(state: dict[str, Any]) -> tuple[Array, Array]:
    """Those of the second moment's rows, and those of its columns."""
    moment = second_moment(state)
    matrix = moment if moment.ndim > 1 else moment.reshape(-1, 1)
    return _on_host(matrix.mean(tuple(range(1, matrix.ndim)))), _on_host(matrix.mean(0)).ravel()


def _on_host(values: Any) -> Array:
    return np.asarray(values if isinstance(values, np.ndarray) else values.float().cpu())


def _raise_to(state: dict[str, Any], rows: Array, columns: Array) -> None:
    moment = second_moment(state)
    rows = rows.reshape((*moment.shape[:1], *[1] * (moment.ndim - 1)))
    columns = columns.reshape(moment.shape[1:])
    if isinstance(moment, np.ndarray):
        np.maximum(moment, rows * columns, out=moment)
    else:
        moment.clamp_(min=moment.new_tensor(rows) * moment.new_tensor(columns))
    store_second_moment(state, moment)
