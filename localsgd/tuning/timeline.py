"""``Timeline``: divides the time of a worker into computing, waiting and the rest.

A device runs behind its host, which may wait for kernels in a round, and for a mean in the next
step. So on a device every change of activity is an event in the training's stream, and the time
between two events is added once the device has reached them. Nothing waits for that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from itertools import pairwise, takewhile
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary, ref

from localsgd.comm.communicator import Communicator

# Asking a device how far it is takes time, so this many moments gather first.
_MOST_PENDING = 64
# If a step waits more often than this, its first waits count as one.
_MOST_WAITS = 256


class Activity(IntEnum):
    """In nested blocks, the highest counts."""

    COMPUTING = 0
    # The program's own collectives. No setting removes them, but rounds can delay them.
    IN_COLLECTIVES = 1
    # For gradients or rounds.
    WAITING = 2
    # Communication that few steps have, such as a switch.
    PAUSED = 3
    # Connecting devices, compiling their kernels, and probing.
    PREPARING = 4


class Event(Protocol):
    """A place in the stream of a device, as ``torch.Event`` with timing."""

    def query(self) -> bool: ...

    def synchronize(self) -> None: ...

    def elapsed_time(self, later: Any, /) -> float:
        """In milliseconds."""


class Moment(NamedTuple):
    """A time of the host, and the event at which the device gets as far, if there is one."""

    host_s: float
    event: Event | None = None

    def seconds_until(self, later: Moment) -> float:
        """The device must have reached both."""
        if self.event is not None and later.event is not None:
            # The model may have moved to another device, and some devices have no clock.
            with suppress(RuntimeError, ValueError):
                return max(0.0, self.event.elapsed_time(later.event) / 1000)
        return later.host_s - self.host_s


class Totals(dict[Activity, float]):
    """Seconds by activity."""

    def __missing__(self, activity: Activity) -> float:
        return 0.0

    @property
    def busy_s(self) -> float:
        """The time that steps would take on the fastest link."""
        return self[Activity.COMPUTING] + self[Activity.IN_COLLECTIVES]

    @property
    def usual_s(self) -> float:
        """The time that steps take with the current setting."""
        return self.busy_s + self[Activity.WAITING]


class _Span(NamedTuple):
    """An activity until a moment, and a function that gets the totals at that moment."""

    activity: Activity
    end: Moment
    then: Callable[[Totals], object] | None


class Timeline:
    """That of one worker, whose optimizers would otherwise take each other's waits for computation.

    Attributes:
        record: adds an event to the training's stream. It returns None without a device, and while
            a graph is captured.
    """

    def __init__(self, comm: Communicator) -> None:
        self.record: Callable[[], Event | None] = lambda: None
        self._comm = ref(comm)
        self._activity = Activity.COMPUTING
        self._totals = Totals()
        self._counted = Moment(comm.now())
        self._pending: deque[_Span] = deque()
        # The total wait at the end of each of the last ones.
        self._waited: deque[float] = deque(maxlen=_MOST_WAITS)

    @property
    def has_device(self) -> bool:
        """Whether the latest times are those of a device."""
        return self._latest.event is not None

    @property
    def _latest(self) -> Moment:
        return self._pending[-1].end if self._pending else self._counted

    def now(self) -> Moment:
        """Any thread may call it."""
        comm = self._comm()
        assert comm is not None
        return Moment(comm.computed(), self.record())

    @contextmanager
    def doing(
        self, activity: Activity, then: Callable[[float], object] | None = None
    ) -> Iterator[None]:
        """Counts a block for an activity.

        Args:
            then: gets the seconds of the block once they are known, unless another one covers it.
        """
        outer = self._activity
        if activity <= outer:
            yield
            return
        before = Totals()
        self._add(outer, self.now(), before.update)
        self._activity = activity
        try:
            yield
        finally:
            self._activity = outer
        self._add(
            activity,
            self.now(),
            then and (lambda after: then(after[activity] - before[activity])),
        )

    def add_wait(self, begin: Moment) -> None:
        """Counts the time since a moment as waiting."""
        if begin.host_s > self._latest.host_s:
            self._add(self._activity, begin)
        self._add(max(self._activity, Activity.WAITING), self.now())

    def waits_since(self, before: Totals) -> list[float]:
        """The seconds of each wait that was counted after these totals, from the latest on."""
        begin_s = before[Activity.WAITING]
        ends = takewhile(lambda end_s: end_s > begin_s, reversed(self._waited))
        return [later - earlier for later, earlier in pairwise([*ends, begin_s])]

    def read_later(self, then: Callable[[Totals], object]) -> None:
        """Calls a function with the totals until now, once the device has got as far."""
        self._add(self._activity, self.now(), then)

    def read(self) -> Totals:
        """The totals until now; waits for the device."""
        self.read_later(lambda totals: None)
        self._count(waits=True)
        return Totals(self._totals)

    def reached(self) -> Totals:
        """The totals of what the device has finished."""
        # A device that has failed raises its error here, too.
        with suppress(RuntimeError):
            self._count(waits=False)
        return Totals(self._totals)

    def _add(
        self, activity: Activity, end: Moment, then: Callable[[Totals], object] | None = None
    ) -> None:
        self._pending.append(_Span(activity, end, then))
        # Without an event a graph may be captured, and then no earlier event may be queried.
        if len(self._pending) == 1 if end.event is None else len(self._pending) > _MOST_PENDING:
            self._count(waits=False)

    def _count(self, *, waits: bool) -> None:
        while self._pending:
            activity, end, then = self._pending[0]
            if end.event is not None and waits:
                end.event.synchronize()
            elif end.event is not None and not end.event.query():
                return
            self._pending.popleft()
            self._totals[activity] += self._counted.seconds_until(end)
            self._counted = end
            if activity == Activity.WAITING:
                self._waited.append(self._totals[activity])
            if then is not None:
                then(Totals(self._totals))


_TIMELINES: WeakKeyDictionary[Communicator, Timeline] = WeakKeyDictionary()


def timeline_of(comm: Communicator) -> Timeline:
    return _TIMELINES.get(comm) or _TIMELINES.setdefault(comm, Timeline(comm))
