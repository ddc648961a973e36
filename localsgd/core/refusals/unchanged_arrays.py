"""``UnchangedArrays``: refuses an own optimizer that trains other arrays than those in its groups.

After ``self.w = self.w - lr * grad``, ``param_groups`` still has the initial array, so rounds
average that. Arrays that never change prove nothing by themselves: they may be frozen, or already
be the solution.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType
from typing import Any

import numpy as np

from localsgd.checks import digest_of
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.group_arrays import entries_of
from localsgd.core.plain_arrays import arrays_in

# An optimizer that works usually ends the watch in its first step.
_WATCHED_STEPS = 100
# As for ``optimizer.model.layers[0].weight``.
_DEPTH = 6


class UnchangedArrays:
    """Watches one optimizer until it changes an array of its groups.

    Attributes:
        steps_left: how many more steps should call the methods for steps.
    """

    def __init__(self) -> None:
        self.steps_left = _WATCHED_STEPS
        # Of the arrays before the first step, or after the last watched round.
        self._digests: list[str] | None = None
        # The optimizer's other attributes that began with the values of one of these arrays.
        self._twins: dict[str, str] = {}
        self._has_changed = False
        # Whether all ranks know that an array has changed.
        self._has_passed = False

    def before_step(self, optim: Any) -> None:
        if self.steps_left == _WATCHED_STEPS:
            self._digests = _digests(optim)
            others = _other_digests(optim).items()
            self._twins = {path: digest for path, digest in others if digest in self._digests}

    def after_step(self, optim: Any) -> None:
        self._has_changed = _digests(optim) != self._digests
        self.steps_left = 0 if self._has_changed else self.steps_left - 1

    def after_average(self, optim: Any) -> None:
        """An average changes the arrays of workers that have started apart."""
        self._digests = _digests(optim)

    def check(self, optim: Any, comm: Communicator, step: int) -> None:
        """Raises ValueError on every rank if steps have changed only other arrays. Collective."""
        if self._has_passed:
            return
        if self._digests is not None and not self._has_changed:
            self._has_changed = _digests(optim) != self._digests
        own = [self._has_changed, None if self._has_changed else self._changed_twin(optim)]
        of_ranks = comm.collect_ranks(own, label=f"flush after step {step}")
        self._has_passed = any(has_changed for has_changed, _ in of_ranks)
        twins = [twin for _, twin in of_ranks if twin is not None]
        if twins and not self._has_passed:
            raise ValueError(
                f"{type(optim).__name__}.step() must train the arrays in param_groups, since "
                f"rounds average those, but has changed only its {twins[0]}: update them in "
                "place, as in w -= lr * grad, or put each new array into param_groups"
            )

    def _changed_twin(self, optim: Any) -> str | None:
        now = _other_digests(optim)
        known = self._digests or ()
        changed = (path for path, digest in self._twins.items() if now.get(path, digest) != digest)
        return next((path for path in changed if now[path] not in known), None)


def _digest_of(array: Array) -> str:
    return f"{array.shape} {digest_of(array)}"


def _digests(optim: Any) -> list[str]:
    return [_digest_of(array) for _, array in arrays_in(entries_of(optim))]


def _other_digests(optim: Any) -> dict[str, str]:
    """Those of the arrays in an optimizer's attributes that have the shape of a parameter."""
    shapes = {array.shape for _, array in arrays_in(entries_of(optim))}
    attributes = getattr(optim, "__dict__", {}).items()
    found = (
        pair
        for name, value in attributes
        if name != "param_groups"
        for pair in _arrays_below(name, value, _DEPTH)
    )
    return {path: _digest_of(array) for path, array in found if array.shape in shapes}


def _arrays_below(path: str, value: object, depth: int) -> Iterator[tuple[str, Array]]:
    if isinstance(value, np.ndarray):
        if value.dtype != object:
            yield path, value
    elif depth and isinstance(value, dict | list | tuple):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _arrays_below(f"{path}[{key!r}]", inner, depth - 1)
    elif depth and not isinstance(value, type | ModuleType):
        for name, inner in getattr(value, "__dict__", {}).items():
            yield from _arrays_below(f"{path}.{name}", inner, depth - 1)
