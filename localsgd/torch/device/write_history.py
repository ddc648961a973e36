"""``WriteHistory``: remembers a program's writes to its weights, so that regular ones are accepted.

Outer momentum repeats a write, as it repeats the steps. That does no harm if the write takes back
only a part of these steps, as a renormalization does, or if the next write soon corrects it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from localsgd.torch.device.transfers import to_device, to_host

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
    """

    def __init__(self, sample: Tensor) -> None:
        self.values = sample
        # The step of the last write, and the steps since the one before; 0 if there was none.
        self._steps = torch.zeros(len(sample), dtype=torch.int64, device=sample.device)
        self._intervals = self._steps
        self._recent_writes = sample.new_zeros(())

    def count_step(self, has_write: Tensor) -> None:
        """Notes whether the program has changed any tensor after a step, however little."""
        self._recent_writes = has_write.add(self._recent_writes, alpha=1 - 1 / _HABIT_STEPS)

    @property
    def is_habit(self) -> bool:
        """Whether writes are a part of the program's method."""
        return bool(self._recent_writes > _HABIT_WRITES)

    def harmless_length(self, way: Tensor, size: Tensor, interval: Tensor, period: int) -> Tensor:
        """For each tensor, how far a write may go now; 0 if none is expected.

        Args:
            way, size: the distance of its sample from ``values``, and from 0.
            interval: the result of ``interval_until``.
        """
        is_periodic = (interval == self._intervals) & (interval <= _MOST_PERIODS * period)
        often = _FREQUENT_PERIODS * period
        is_frequent = (interval.add(is_periodic, alpha=-often) <= often).logical_and(self._steps)
        # Any write is a large share of a bias that is almost 0.
        size = torch.maximum(size, size.median())
        periodic, frequent, most = torch._foreach_mul(
            [way, way, size], [_PERIODIC_WAYS, _FREQUENT_WAYS, _FREQUENT_SHARE]
        )
        length = torch.maximum(torch.minimum(frequent, most) * is_frequent, periodic * is_periodic)
        return length.nan_to_num(0, 0)

    def record(self, is_written: Tensor, sample: Tensor, step: int, interval: Tensor) -> None:
        """Notes a write after this step to some tensors, which has resulted in ``sample``."""
        self._intervals = torch.where(is_written, interval, self._intervals)
        self._steps = self._steps.masked_fill(is_written, step)
        self.values = torch.where(is_written[:, None], sample, self.values)

    def interval_until(self, step: int) -> Tensor:
        """The steps since each tensor's last write.

        One write may be missing, since a resumed job has not seen that before its checkpoint.
        """
        elapsed = step - self._steps
        return torch.where(elapsed == 2 * self._intervals, self._intervals, elapsed)

    def save(self, names: Sequence[str]) -> dict[str, Any]:
        """The history as plain values, with these names for the tensors."""
        columns = to_host([self._steps, self._intervals, self.values])
        written = columns[0].nonzero().flatten().tolist()
        last = {names[row]: [column[row].tolist() for column in columns] for row in written}
        return {"last": last, "recent": self._recent_writes.item()}

    def load(self, names: Sequence[str], saved: Mapping[str, Any]) -> None:
        """Continues from the result of ``save``, which may be that of other tensors."""
        self._steps = self._intervals = torch.zeros_like(self._steps)
        self._recent_writes = self.values.new_full((), saved.get("recent", 0.0))
        last = saved.get("last", {})
        rows = [row for row, name in enumerate(names) if name in last]
        if not rows:
            return
        columns = [rows, *zip(*(last[names[row]] for row in rows), strict=True)]
        on_host = [torch.tensor(column, device="cpu") for column in columns]
        index, steps, intervals, values = to_device(on_host, [self.values.device] * len(columns))
        self._steps = self._steps.index_copy(0, index, steps)
        self._intervals = self._intervals.index_copy(0, index, intervals)
        self.values = self.values.index_copy(0, index, values.float())
