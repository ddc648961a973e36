"""``ArrayWeights``: the weights of a numpy training, for ``WriteDetector``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from localsgd.arrays import Arena
from localsgd.arrays.sampling import ArenaSampler, places_in
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.options.own_optimizer import OwnOptimizer
from localsgd.core.options.replacements import chosen_among


class ArrayWeights:
    """The arenas of an optimizer, or the plain arrays of one that the program has written."""

    has_notes = False
    is_behind = False

    def __init__(self, averager: ModelAverager, optim: Any, own: OwnOptimizer | None) -> None:
        self._averager = averager
        self._optim = optim
        self._own = own
        self._sampler: ArenaSampler | None = None
        self._sampled: object = None

    def sample(self, receive: Callable[[Array], object]) -> None:
        if self._own is not None:
            arrays = self._own.arrays.listed(self._optim)
            chosen = [arrays[position] for position in chosen_among(len(arrays))]
            # The next round refuses whatever is no array.
            usable = [array for array in chosen if type(array) is np.ndarray and array.size]
            if rows := [array.flat[places_in(array.size)].real for array in usable]:
                receive(np.concatenate(rows, dtype=np.float32, casting="unsafe"))
            return
        known = self._averager.rule.trained.known
        if known is not self._sampled:
            self._sampled = known
            self._sampler = ArenaSampler([] if known is None else known.arenas, chosen_among)
        if self._sampler is not None and self._sampler.names:
            receive(self._sampler.read().reshape(-1))

    def wait(self) -> None:
        """Samples are passed on at once."""

    def is_loaded(self) -> None:
        """Arrays have no function for loading."""

    def forget_loads(self) -> None:
        """There are none."""

    def arenas(self) -> AbstractContextManager[Sequence[Arena]]:
        optim = self._optim
        params = optim.arenas if self._own is None else self._own.arrays.listed(optim)
        return self._averager.rule.as_arenas(params, self._averager.comm)

    def share_untrained(self) -> None:
        """Each worker may have its own frozen arrays."""
