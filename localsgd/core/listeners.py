"""``Listener``: how a feature, such as telemetry, learns of an averager's rounds."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Protocol
from weakref import WeakSet, WeakValueDictionary

from localsgd.arrays import Arena
from localsgd.comm import all_ranks
from localsgd.comm.communicator import Communicator, Traffic

if TYPE_CHECKING:
    from localsgd.core.averager import ModelAverager

type Kind = Literal["round", "flush"]


@dataclass(frozen=True)
class Round:
    """A completed round.

    Attributes:
        kind: whether it was due or a flush.
        step: the local step after which it ended.
        group: the workers that took part.
        traffic: the bytes that this worker has moved in it, between hosts and within its own.
        equal: whether all these workers have equal parameters after it.
    """

    kind: Kind
    step: int
    group: Communicator
    traffic: Traffic
    equal: bool


class Listener:
    """The base class of ``ModelAverager.listeners``, which change no parameters.

    Each function does nothing unless a subclass overrides it.
    """

    def before(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        """Called before a possible round, on all workers of the averager at this step.

        It may read the arenas and communicate through the averager's workers. An error ends the
        step.
        """

    def after(self, arenas: Sequence[Arena], completed: Round) -> None:
        """Called after a round; in the background, when its result arrives. Not collective."""

    def after_load(self) -> None:
        """Called after the averager has loaded a state. Not collective."""

    def note(self, line: Mapping[str, Any]) -> None:
        """Called for an event of asynchronous training; not collective.

        Args:
            line: JSON values; ``kind`` says what happened.
        """


# Functions that may attach a listener to every new averager in this process.
WATCHERS: list[Callable[[ModelAverager], None]] = []
# By id, since a subclass may not be hashable.
_AVERAGERS: WeakValueDictionary[int, ModelAverager] = WeakValueDictionary()


class FlushWatcher(Protocol):
    """Is told of all flushes of its thread. Unlike a listener, it does not slow rounds down."""

    def before_flush(self) -> None: ...

    def after_flush(self) -> None: ...


class _OfThread(threading.local):
    """What belongs to one rank, since other threads may be other ranks.

    Attributes:
        averagers: by their ids, the oldest first.
    """

    def __init__(self) -> None:
        self.averagers: WeakValueDictionary[int, ModelAverager] = WeakValueDictionary()
        self.flush_watchers: WeakSet[FlushWatcher] = WeakSet()
        self.is_flushing = False


OF_THREAD = _OfThread()


@contextmanager
def watched_flush() -> Iterator[None]:
    """Tells the watchers of a flush, which may have further tries or flushes within it."""
    if OF_THREAD.is_flushing:
        yield
        return
    watchers = list(OF_THREAD.flush_watchers)
    for watcher in watchers:
        watcher.before_flush()
    OF_THREAD.is_flushing = True
    try:
        yield
    finally:
        OF_THREAD.is_flushing = False
    for watcher in watchers:
        watcher.after_flush()


def announce(averager: ModelAverager) -> None:
    """Makes a new averager known to the watchers, and to ``averagers_on``."""
    _AVERAGERS[id(averager)] = averager
    OF_THREAD.averagers[id(averager)] = averager
    for watcher in WATCHERS:
        watcher(averager)


def averagers_on(ranks: Communicator) -> list[ModelAverager]:
    """The averagers of this rank whose workers are these ranks."""
    alive = (reference() for reference in _AVERAGERS.valuerefs())
    return [each for each in alive if each is not None and all_ranks(each.comm) is ranks]
