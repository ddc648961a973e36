"""``WriteWatch``: notices that a program loads, resets or merges weights between its steps.

Rounds would take such a change for progress, and outer momentum would repeat it. Writes leave no
trace, so a few values of each tensor are compared, on their device. The same code runs on numpy's
arrays and on torch's tensors.

After a large change, the rounds restart. These writes cause no restart, or only the first time:

- What the program does after every step, and a change that it undoes before the next one, as in SAM
  or when it swaps in a moving average for an evaluation.
- A clamp of some values that is at most as long as 16 steps, and ``Embedding(max_norm=)``.
- A regular correction, such as normalizing rows after every tenth step, up to 32 periods apart. It
  still restarts the rounds if it replaces the weights, or takes back most of the progress of more
  than four periods, because outer momentum would overshoot.

A write to only a few values may go unnoticed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from localsgd.arrays.sampling import SAMPLES
from localsgd.tuning.sampling import Operations, Values
from localsgd.tuning.write_history import WriteHistory

# A clamp takes back at most the last step, in some of the values. So a write counts if it is this
# many times as long as a step, or the smaller multiple if it changes nearly all that moved.
_STEPS_IF_PARTIAL, _STEPS_IF_WHOLE, _NEARLY_ALL, _ENOUGH_VALUES = 2.0, 0.5, 0.9, 16
# An occasional clamp takes back several steps. A longer one counts like any other write.
_STEPS_IF_CLAMPED = 16.0
# What the program does after every step is a part of that step, up to these multiples.
_USUAL_WRITES, _RARE_WRITES = 4.0, 64.0
# The usual write fades by this factor in each step.
_WRITE_MEMORY = 0.5
# A change that is undone, as in SAM, leaves less than these shares of the weights and of a step.
_TRACE_OF_WEIGHTS = 1e-7
_TRACE_OF_STEP = 1e-4
# Steps are measured at a write, or so many at once, while that code is in the processor's caches.
_MOST_UNMEASURED = 16


class _Bounds(NamedTuple):
    """For each tensor, the multiples above of its recent steps, writes and moved values."""

    partial: Values
    whole: Values
    clamped: Values
    trace: Values
    usual: Values
    rare: Values
    next_write: Values
    nearly_all: Values


class WriteWatch:
    """Detects writes to the weights between steps, by comparing a sample. It never waits.

    Attributes:
        read: returns the current sample, without recording it.
        sample: the values that it has seen last, shape ``(tensors, 64)``.
        history: the program's earlier writes.
    """

    def __init__(
        self,
        read: Callable[[], Values],
        operations: Operations,
        sizes: Sequence[int],
        epsilons: Sequence[float],
        has_max_norm: Sequence[bool] = (),
    ) -> None:
        """
        Args:
            read: samples at least one tensor, and none that is empty.
            sizes, epsilons: for each tensor, its number of values and its dtype's precision.
            has_max_norm: for each, whether forward passes shorten its rows, however much.
        """
        self.read = read
        self._ops = operations
        xp = operations.xp
        # An optimizer that switches to other weights and back changes their last bits.
        roundings = np.maximum(1e-5, np.divide(epsilons, 2))
        self._rounding = operations.from_host(roundings.astype(np.float32))
        self._has_max_norm: Values | None = None
        if any(has_max_norm):
            self._has_max_norm = operations.from_host(np.array(has_max_norm))
        # The values of a small tensor appear several times in its row.
        fewest = _ENOUGH_VALUES * SAMPLES / np.minimum(sizes, SAMPLES)
        self._fewest = operations.from_host(fewest.astype(np.float32))
        self._step = self._write = self._moved = xp.zeros_like(self._rounding)
        self._no_write = xp.zeros_like(self._rounding[0], dtype=bool)
        self._checks = 0
        # The changes of the sample in the steps that ``_step`` and ``_moved`` do not include yet.
        self._unmeasured: list[Values] = []
        self.sample = read()
        self.history = WriteHistory(self.sample, operations)

    def before_step(self, step: int, period: int) -> Values | None:
        """Returns whether there was a harmful write or NaN, as a boolean on the device.

        None means that no value has changed, which is known without a wait only on the CPU.

        Args:
            step: the number of steps so far.
            period: the steps per round.
        """
        before = self.sample
        self.sample = self.read()
        change = self.sample - before
        # NaN and infinity count as a change.
        if not self._ops.is_readable(change) or self._ops.xp.count_nonzero(change):
            return self._judge(before, change, step, period)
        self._checks += 1
        if not self.history.is_blank:
            self._write = self._write * _WRITE_MEMORY
            self.history.count_step(self._no_write)
        return None

    def _judge(self, before: Values, change: Values, step: int, period: int) -> Values:
        self._measure_steps()
        ops = self._ops
        xp = ops.xp
        history = self.history
        changed = ops.counts(change)
        # On a GPU each operation is a launch, so those of one kind are taken together.
        vectors = xp.stack([change, self.sample, before, before - history.values])
        write, size, size_before, way = ops.norms(vectors)
        bounds = self._bounds()
        rounding = self._rounding * size
        interval = history.interval_until(step)

        regular = history.harmless_length(way, size_before, interval, period)
        limit = xp.maximum(self._limit(write, changed, bounds), regular) + rounding
        unexplained = ops.filled(change, self._is_clamped(change, changed, write, bounds), 0)

        history.count_step((write > ops.add(bounds.trace, size, _TRACE_OF_WEIGHTS)).any())
        history.record(write > ops.add(rounding, self._write, 2), self.sample, step, interval)
        self._write = xp.maximum(xp.nan_to_num(write, nan=0, posinf=0), bounds.next_write)
        return xp.logical_not(xp.all(ops.norms(unexplained) <= limit))

    def _bounds(self) -> _Bounds:
        lengths, factors = zip(
            (self._step, _STEPS_IF_PARTIAL),
            (self._step, _STEPS_IF_WHOLE),
            (self._step, _STEPS_IF_CLAMPED),
            (self._step, _TRACE_OF_STEP),
            (self._write, _USUAL_WRITES),
            (self._write, _RARE_WRITES),
            (self._write, _WRITE_MEMORY),
            (self._moved, _NEARLY_ALL),
            strict=True,
        )
        return _Bounds(*self._ops.scaled(lengths, factors))

    def _limit(self, write: Values, changed: Values, bounds: _Bounds) -> Values:
        """For each tensor, the length up to which a write is a part of the last step."""
        xp = self._ops.xp
        limit = bounds.partial
        if self._checks > 1:
            is_whole = changed >= xp.maximum(bounds.nearly_all, self._fewest)
            # A projection changes all values, too, but after every step.
            is_whole &= write > bounds.rare
            limit = xp.where(is_whole, bounds.whole, limit)
        self._checks += 1
        return xp.maximum(limit, bounds.usual)

    def _is_clamped(
        self, change: Values, changed: Values, write: Values, bounds: _Bounds
    ) -> Values:
        """True for values that were only kept within a bound, as by a clamp or by ``max_norm``.

        They have returned a part of their way since the last write, or have shrunk, but not to 0.
        Either counts only if other values of the tensor have stayed, and the write is small.
        """
        has_returned = change * (self.sample - self.history.values) <= 0
        has_returned &= (changed < bounds.nearly_all)[:, None]
        has_shrunk = change * self.sample < 0
        has_shrunk &= (changed < SAMPLES / 2)[:, None]
        is_small = write <= bounds.clamped
        if self._has_max_norm is not None:
            is_small |= self._has_max_norm
        return (has_returned | has_shrunk) & is_small[:, None]

    def after_step(self) -> None:
        """Call it after the step's round, if there is one."""
        before = self.sample
        self.sample = self.read()
        self._unmeasured.append(self.sample - before)
        if len(self._unmeasured) >= _MOST_UNMEASURED:
            self._measure_steps()

    def _measure_steps(self) -> None:
        if not self._unmeasured:
            return
        xp = self._ops.xp
        changes = xp.stack(self._unmeasured)
        lengths = xp.nan_to_num(self._ops.norms(changes), nan=0, posinf=0)
        for length, moved in zip(lengths, self._ops.counts(changes), strict=True):
            self._step = xp.maximum(length, self._step / 2)
            self._moved = xp.where(moved > 0, moved, self._moved)
        self._unmeasured.clear()
