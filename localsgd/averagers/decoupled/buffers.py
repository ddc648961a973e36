"""Averages buffers, such as the statistics of a batch norm, in flushes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from localsgd.averagers.decoupled.participant import Participant
from localsgd.core.companions import Companion


class FlushedBuffers:
    """Weights each worker's buffers by its samples, or steps, since the last flush."""

    def __init__(self) -> None:
        self._weight = 0.0

    def count_step(self, samples: float | None) -> None:
        """Counts a local step with its recorded samples."""
        self._weight += 1 if samples is None else samples

    def average(self, along: Sequence[Companion], part: Participant, *, left_out: bool) -> None:
        """Applies the rules of the buffers. Collective among the remaining workers.

        Args:
            left_out: whether the flush has excluded this worker, which then contributes nothing.
        """
        buffers: Sequence[Any] = along
        comm, before = part.comm, [each.state_dict() for each in buffers]
        own = 0.0 if left_out else self._weight

        def average() -> None:
            weight = own if any(comm.collect(own)) else None
            with comm.as_one():
                for each, values in zip(buffers, before, strict=True):
                    # An attempt in which a worker was lost may have changed some of them.
                    each.load_state_dict(values)
                    each.ready(comm, weight)
                    if left_out and weight is not None:
                        each.withdraw()
                    each.join(comm, weight)

        part.meetings.together("a flush", average)
        self._weight = 0.0
