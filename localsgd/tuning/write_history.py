"""``WriteHistory``: remembers a program's writes to its weights, so that regular ones are accepted.

Outer momentum repeats a write, as it repeats the steps. That does no harm if the write takes back
only a part of these steps, as a renormalization does, or if the next write soon corrects it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from localsgd.arrays.sampling import SAMPLES
from localsgd.tuning.sampling import Operations, Values

# Writes are frequent up to this many periods apart, or twice as many at equal intervals. They may
# be this multiple of the way since the last write, and at most this share of the weights.
_FREQUENT_PERIODS = 2
_FREQUENT_WAYS = 2.0
_FREQUENT_SHARE = 0.25
# Writes at longer, equal intervals may be this share of that way. A rollback takes back all of it.
_PERIODIC_WAYS = 0.75
# Beyond this interval, restarts send less than the rounds between them.
_MOST_PERIODS = 32
# Writing is a habit after this many writes in about this many steps.
_HABIT_WRITES = 3.5
_HABIT_STEPS = 256


class WriteHistory:
    """The last write to each tensor of a sample. Only ``save`` and ``is_habit`` wait.

    Attributes:
        values: the sample after each tensor's last write, or else the first one.
        is_blank: whether it has neither counted a step nor loaded a recent write.
    """

    def __init__(self, sample: Values, operations: Operations) -> None:
        self._ops = operations
        xp = operations.xp
        self.values = sample
        self.is_blank = True
        # The step of the last write, and the steps since the one before; 0 if there was none.
        self._steps = xp.zeros_like(sample[:, 0], dtype=xp.int64)
        self._intervals = self._steps
        self._recent_writes = xp.zeros_like(sample[0, 0])

    def count_step(self, has_write: Values) -> None:
        """Notes whether the program has changed any tensor after a step, however little."""
        self.is_blank = False
        self._recent_writes = self._ops.add(has_write, self._recent_writes, 1 - 1 / _HABIT_STEPS)

    @property
    def is_habit(self) -> bool:
        """Whether writes are a part of the program's method."""
        return bool(self._recent_writes > _HABIT_WRITES)

    def harmless_length(self, way: Values, size: Values, interval: Values, period: int) -> Values:
        """For each tensor, how far a write may go now; 0 if none is expected.

        Args:
            way, size: the distance of its sample from ``values``, and from 0.
            interval: the result of ``interval_until``.
        """
        ops = self._ops
        xp = ops.xp
        is_periodic = (interval == self._intervals) & (interval <= _MOST_PERIODS * period)
        often = _FREQUENT_PERIODS * period
        is_frequent = xp.logical_and(ops.add(interval, is_periodic, -often) <= often, self._steps)
        # Any write is a large share of a bias that is almost 0.
        size = xp.maximum(size, ops.median(size))
        periodic, frequent, most = ops.scaled(
            [way, way, size], [_PERIODIC_WAYS, _FREQUENT_WAYS, _FREQUENT_SHARE]
        )
        length = xp.maximum(xp.minimum(frequent, most) * is_frequent, periodic * is_periodic)
        return xp.nan_to_num(length, nan=0, posinf=0)

    def record(self, is_written: Values, sample: Values, step: int, interval: Values) -> None:
        """Notes a write after this step to some tensors, which has resulted in ``sample``."""
        xp = self._ops.xp
        self._intervals = xp.where(is_written, interval, self._intervals)
        self._steps = self._ops.filled(self._steps, is_written, step)
        self.values = xp.where(is_written[:, None], sample, self.values)

    def interval_until(self, step: int) -> Values:
        """The steps since each tensor's last write.

        One write may be missing, since a resumed job has not seen that before its checkpoint.
        """
        elapsed = step - self._steps
        return self._ops.xp.where(elapsed == 2 * self._intervals, self._intervals, elapsed)

    def save(self, names: Sequence[str]) -> dict[str, Any]:
        """The history as plain values, with these names for the tensors."""
        columns = self._ops.to_host([self._steps, self._intervals, self.values])
        written = np.flatnonzero(columns[0]).tolist()
        last = {names[row]: [column[row].tolist() for column in columns] for row in written}
        return {"last": last, "recent": self._recent_writes.item()}

    def load(self, names: Sequence[str], saved: Mapping[str, Any]) -> None:
        """Continues from the result of ``save``, which may be that of other tensors."""
        ops = self._ops
        self._steps = self._intervals = ops.xp.zeros_like(self._steps)
        self._recent_writes = ops.xp.full_like(self.values[0, 0], saved.get("recent", 0.0))
        self.is_blank &= not saved.get("recent")
        last = saved.get("last", {})
        if last.keys().isdisjoint(names):
            return
        never = (0, 0, [0.0] * SAMPLES)
        steps, intervals, values = zip(*(last.get(name, never) for name in names), strict=True)
        self._steps = ops.from_host(np.array(steps, np.int64))
        self._intervals = ops.from_host(np.array(intervals, np.int64))
        written = ops.from_host(np.array(values, np.float32))
        self.values = ops.xp.where((self._steps > 0)[:, None], written, self.values)
