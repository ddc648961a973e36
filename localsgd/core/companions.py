"""Companions: other arrays that are averaged in the same rounds as the parameters.

Examples are buffers and the state of an optimizer. A companion knows its arrays and how to combine
them; the averager decides when, among which workers, and with which weights. It may have its own
schedule and take part in only some of the rounds, as in DES-LOC (arXiv 2505.22549).
"""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from localsgd.comm.communicator import Communicator
from localsgd.core.schedules import Schedule


@runtime_checkable
class Companion(Protocol):
    """Arrays that are averaged in every round of an averager.

    In a round, first ``ready`` is called for every companion, then the parameters are averaged,
    then ``join`` is called for every companion. A worker of weight 0 gets the result but does not
    contribute. If the weight is None, then on all workers, all weights are equal.
    """

    @property
    def words(self) -> str:
        """A description of the arrays and how they are averaged, equal on all ranks."""

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Checks that ``join`` will work, before anything changes.

        Collective in ``group``, or without communication on every rank.

        Raises:
            MismatchError: on every rank of the group, if it will not.
        """

    def join(self, group: Communicator, weight: float | None) -> None:
        """Averages these arrays. Collective in ``group``."""


@runtime_checkable
class Withdrawing(Protocol):
    """A companion to which a worker of weight 0 may still contribute, for example a maximum."""

    def withdraw(self) -> None:
        """Makes this worker contribute nothing to the next ``join`` if its weight is 0."""


class Scheduled:
    """A companion with its own schedule, which takes part only in rounds when that is due."""

    def __init__(self, companion: Companion, schedule: Schedule) -> None:
        self.companion, self.schedule = companion, schedule

    @property
    def words(self) -> str:
        return self.companion.words

    def ready(self, group: Communicator, weight: float | None) -> None:
        self.companion.ready(group, weight)

    def join(self, group: Communicator, weight: float | None) -> None:
        self.companion.join(group, weight)


def is_buffers(companion: object) -> bool:
    """Whether a companion holds buffers, and not the state of an optimizer."""
    return getattr(companion, "holds_buffers", False)


def has_come_due(schedule: Schedule, before: int, step: int) -> bool:
    """Whether a schedule was due after step ``before``, up to and including ``step``.

    Its steps may lie between rounds; then the companion takes part in the next round.
    """
    return any(map(schedule.due, range(min(before, step - 1) + 1, step + 1)))
