"""Objects that an averager calls in its rounds: companions and observers.

A companion is other arrays that are averaged in the same rounds as the parameters, such as buffers
and the state of an optimizer. It knows its arrays and how to combine them; the averager decides
when, among which workers, and with which weights. A companion may have its own schedule and take
part in only some of the rounds, as in DES-LOC (arXiv 2505.22549).

An observer changes nothing; it may, for example, write telemetry.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, runtime_checkable
from weakref import WeakValueDictionary

from localsgd.arrays import Arena
from localsgd.comm import all_ranks
from localsgd.comm.communicator import Communicator, Traffic
from localsgd.core.schedules import Schedule

if TYPE_CHECKING:
    from localsgd.core.averager import ModelAverager

Kind: TypeAlias = Literal["round", "flush"]
# Runs a collective and returns its result; again if a worker is lost in it.
Hold: TypeAlias = Callable[[Callable[[], Any]], Any]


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


@dataclass(frozen=True)
class Round:
    """A completed round.

    Attributes:
        kind: whether it was due or a flush.
        step: the local step after which it ended.
        group: the workers that took part.
        traffic: the bytes that this worker sent and received in it.
        equal: whether all these workers have equal parameters after it.
    """

    kind: Kind
    step: int
    group: Communicator
    traffic: Traffic
    equal: bool


class Observer(Protocol):
    """An object in ``ModelAverager.observers``, which is called for every round."""

    def before(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        """Called before a possible round, on all workers of the averager at this step.

        It may read the arenas and communicate through the averager's workers. An error ends the
        step.
        """

    def after(self, arenas: Sequence[Arena], held: Round) -> None:
        """Called after a round; in the background, when its result arrives. Not collective."""


@runtime_checkable
class Noting(Protocol):
    """An observer that also gets other events."""

    def note(self, line: Mapping[str, Any]) -> None:
        """Called for an event; not collective.

        Args:
            line: JSON values; ``kind`` says what happened.
        """


# Functions that are called with every new averager in this process.
WATCHERS: list[Callable[[ModelAverager], None]] = []
# By id, since a subclass may not be hashable.
_AVERAGERS: WeakValueDictionary[int, ModelAverager] = WeakValueDictionary()


def announce(averager: ModelAverager) -> None:
    """Makes a new averager known to the watchers, and to ``averagers_on``."""
    _AVERAGERS[id(averager)] = averager
    for watcher in WATCHERS:
        watcher(averager)


def averagers_on(ranks: Communicator) -> list[ModelAverager]:
    """The averagers of this rank whose workers are these ranks."""
    alive = (reference() for reference in _AVERAGERS.valuerefs())
    return [each for each in alive if each is not None and all_ranks(each.comm) is ranks]
