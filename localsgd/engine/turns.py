"""``Turns``: warns if one averager gets several models in turn."""

from __future__ import annotations

import warnings
from typing import Any

from localsgd.checks import caller_level
from localsgd.comm.contract import Communicator

# A program that passes parts of its model in turn shows that within so many calls.
_WATCHED_CALLS = 100


class Turns:
    """Watches the first steps on rank 0.

    Attributes:
        calls_left: how many more steps should call ``watch``.
    """

    def __init__(self, comm: Communicator) -> None:
        self.calls_left = _WATCHED_CALLS if comm.rank == 0 else 0
        self._models: list[object] = []

    def overlapping(self, params: set[Any]) -> object:
        """The earlier model that has some of these parameters, as after freezing; else these."""
        sets = (model for model in self._models if isinstance(model, set))
        return next((model for model in sets if model & params), params)

    def watch(self, model: object) -> None:
        """Warns if a step returns to an earlier model; any value that tells them apart will do."""
        has_returned = model in self._models and model != self._models[-1]
        if model not in self._models:
            self._models.append(model)
        self.calls_left = 0 if has_returned else self.calls_left - 1
        if not self.calls_left:
            self._models.clear()
        if has_returned:
            warnings.warn(
                "average_parameters() gets different arrays in turn, but each call counts as a "
                "step, so some of them may never be averaged: pass all arrays in one list, or make "
                "an averager for each model",
                stacklevel=caller_level(),
            )
