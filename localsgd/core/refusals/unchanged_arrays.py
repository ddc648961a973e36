"""``UnchangedArrays``: refuses an own optimizer that trains none of the arrays in its groups.

After ``self.w = self.w - lr * grad``, ``param_groups`` still has the initial array, so rounds
average that. A single array that never changes proves nothing, since it may be frozen.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from localsgd.checks import digest_of
from localsgd.comm.communicator import Communicator
from localsgd.core.group_arrays import entries_of
from localsgd.core.plain_arrays import arrays_in

# An optimizer that works usually ends the watch in its first step.
_WATCHED_STEPS = 100
_RATES = ("lr", "learning_rate")


class UnchangedArrays:
    """Watches one optimizer until it changes an array.

    Attributes:
        steps_left: how many more steps should call the methods for steps.
    """

    def __init__(self) -> None:
        self.steps_left = _WATCHED_STEPS
        # Of the arrays before the first step, or after the last watched round.
        self._digests: list[str] | None = None
        self._has_changed = False
        self._should_have_changed = False
        # Whether all ranks know that an array has changed.
        self._has_passed = False

    def before_step(self, optim: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if self._digests is None:
            self._digests = _digests(optim)
        if not self._should_have_changed:
            self._should_have_changed = _has_rate(optim, kwargs) and _has_gradient(args, kwargs)

    def after_step(self, optim: Any) -> None:
        self._has_changed = _digests(optim) != self._digests
        self.steps_left = 0 if self._has_changed else self.steps_left - 1

    def after_average(self, optim: Any) -> None:
        """An average changes the arrays of workers that have started apart."""
        self._digests = _digests(optim)

    def check(self, optim: Any, comm: Communicator, step: int) -> None:
        """Raises ValueError on every rank if no step has changed an array. Collective."""
        if self._has_passed:
            return
        if self._digests is not None and not self._has_changed:
            self._has_changed = _digests(optim) != self._digests
        found = [self._has_changed, self._should_have_changed and bool(self._digests)]
        of_ranks = comm.collect_ranks(found, label=f"flush after step {step}")
        self._has_passed = any(has_changed for has_changed, _ in of_ranks)
        if not self._has_passed and any(should for _, should in of_ranks):
            raise ValueError(
                f"{type(optim).__name__}.step() must train the arrays in param_groups, since "
                "rounds average those, but none has changed on any worker: update them in place, "
                "as in w -= lr * grad, or put each new array into param_groups"
            )


def _digests(optim: Any) -> list[str]:
    return [digest_of(array) for _, array in arrays_in(entries_of(optim))]


def _has_rate(optim: Any, kwargs: Mapping[str, Any]) -> bool:
    """False if a learning rate is known to be 0."""
    rates = [source.get(name) for source in (*optim.param_groups, kwargs) for name in _RATES]
    rates += [getattr(optim, name, None) for name in _RATES]
    numbers = [rate for rate in rates if isinstance(rate, int | float | np.number)]
    return all(numbers)


def _has_gradient(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    """False if the step gets arrays, and these have only zeros."""
    arrays = [array for _, array in arrays_in([args, kwargs])]
    return not arrays or any(np.count_nonzero(array) for array in arrays)
