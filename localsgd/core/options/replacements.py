"""``Replacements``: tells from samples whether a program has replaced its model between two steps.

A replacement, such as restoring the best weights, changes nearly all values that training moves,
and by more than two steps would. These writes are part of a method instead, and do not count:

- what the program does after every step, such as a proximal step or a projection;
- a change that it undoes before the next step, as in SAM or when it swaps in a moving average;
- a change to a part of the model, such as a clamp;
- a penalty that pulls all values toward zero, unless that only takes them back to where they began.
"""

from __future__ import annotations

import math
from functools import cache

import numpy as np

from localsgd.comm.communicator import Array

_MOST_TENSORS = 8
_NEARLY_ALL = 0.75
_LEAST_STEPS = 2.0
# A write is no longer the usual one if it is this many times as long as that after the last step.
_LEAST_USUAL_WRITES = 64.0
_ROUNDING = 1e-5


@cache
def chosen_among(count: int) -> list[int]:
    """The positions of the tensors to sample, so that a step costs the same for any model."""
    return [round(position) for position in np.linspace(0, count - 1, min(count, _MOST_TENSORS))]


class Replacements:
    """Gets samples of the same values, in float32, before and after each step."""

    def __init__(self) -> None:
        self._first: Array | None = None
        self._before: Array | None = None
        self._after: Array | None = None
        # The samples around the last step, and around the last one that had no round.
        self._last_step: tuple[Array, Array] | None = None
        self._local_step: tuple[Array, Array] | None = None
        # The length of the write before the last step; None until two steps were seen.
        self._usual: float | None = None
        # Whether the first write would count, which it does unless the program repeats it.
        self._is_suspected = False

    def before_step(self, sample: Array) -> bool:
        """Returns whether the model was replaced."""
        after = self._after
        self._before = sample
        self._after = None
        if self._first is None or self._first.shape != sample.shape:
            self._first = sample
            self._last_step = self._local_step = None
        if after is None or after.shape != sample.shape:
            return False
        write = 0.0
        is_whole = False
        if sample.tobytes() != after.tobytes():
            write = _distance(after, sample)
            is_whole = self._is_whole(after, sample, write)
        is_confirmed = self._is_suspected and not write
        self._is_suspected = is_whole and self._usual is None
        self._usual = write
        return is_confirmed or (is_whole and not self._is_suspected)

    def after_step(self, had_round: bool, sample: Array) -> None:
        if self._before is not None and self._before.shape == sample.shape:
            self._last_step = self._before, sample
            if not had_round:
                self._local_step = self._last_step
        self._before = None
        self._after = sample

    def is_replaced_by(self, sample: Array) -> bool:
        """Whether the next step would find a replacement, if the weights stayed as they are."""
        if self._after is None or self._usual is None or self._after.shape != sample.shape:
            return False
        return self._is_whole(self._after, sample, _distance(self._after, sample))

    @np.errstate(all="ignore")
    def _is_whole(self, old: Array, new: Array, write: float) -> bool:
        if not np.isfinite(new).all():
            return False
        if write == math.inf:
            return True
        # A projection after every step also takes back a part of an outer step.
        start, end = (self._last_step if self._usual else self._local_step) or (old, old)
        least = max(
            _LEAST_STEPS * _distance(start, end),
            _LEAST_USUAL_WRITES * (self._usual or 0.0),
            _ROUNDING * float(np.linalg.norm(new)),
        )
        if write <= least:
            return False
        is_changed = new != old
        is_trained = start != end
        share = is_changed[is_trained].mean() if is_trained.any() else is_changed.mean()
        return bool(share >= _NEARLY_ALL) and not self._is_penalty(old, new)

    def _is_penalty(self, old: Array, new: Array) -> bool:
        change = new - old
        has_shrunk = (new * change <= 0).all() and (new > 0).any() and (new < 0).any()
        has_returned = ((new - self._first) * change <= 0).all()
        return bool(has_shrunk and not has_returned)


@np.errstate(all="ignore")
def _distance(old: Array, new: Array) -> float:
    """Infinite if a value is not finite."""
    distance = float(np.linalg.norm(new - old))
    return distance if math.isfinite(distance) else math.inf
