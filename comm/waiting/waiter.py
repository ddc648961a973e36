"""``Waiter``: waits for other ranks, with a deadline and messages about late ranks.

All waits use ``Waiter.until``. First it polls and yields the processor, since most waits are
shorter than a sleep. Then it sleeps for a hundredth of the time waited so far. ``_LongWait``
handles long waits: it checks now and then whether other ranks have failed, prints which ranks are
missing, at growing intervals, and raises an error after the deadline. A wait in the background
sleeps at once and for longer, because polling would slow down the computation, until the
computation waits for it.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from contextvars import ContextVar
from threading import Event
from time import thread_time
from typing import NamedTuple, Protocol

from ..communicator import Repeated, Traffic, Turn
from ..errors import RankFailure, RankSilent, name_ranks
from ..support.log import log
from .patience import Patience, Usual

_SPINS, _NAP_S, _NAP_IN_BACKGROUND_S = 2_000, 50e-6, 500e-6
# If many ranks poll on few cores, they take turns, and would notice the death of another too late.
_LONGEST_SPIN_S = 5e-3
# Polling for a message calls the kernel, and takes the core from others that compute on this host.
MESSAGE_SPIN_S = 300e-6
# Most waits are shorter, and a call of the transport would only delay their end.
_PROGRESS_AFTER_S = 300e-6
# A poll with more processor time has moved data, of which MPICH moves only a little per call.
_BUSY_POLL_S = 20e-6
# Long waits sleep longer. Otherwise many waiting ranks on few cores slow down the late ones.
_NAP_SHARE, _LONGEST_NAP_S = 0.01, 1e-3
_LONGEST_BACKOFF_S = 8e-3
# A look takes longer than most of a short round between hosts.
_FIRST_LOOK_S = 5e-3
_LOOK_EVERY_S = 0.25
# After this time, others are told for which ranks this one waits.
_SHOW_AFTER_S = 0.25
# Before it raises an error, a rank updates its information, so that the message is correct.
_ASK_BEFORE_S = 2.0
# The longest time that counts between two looks. A longer pause means that the process was stopped,
# possibly with all others, for example when a batch system suspends a job.
_LONGEST_STEP_S = 10.0
_MOST_LINES = 8

Clock = Callable[[], float]
Missing = Callable[[], Sequence[int]]
Pause = Callable[[Callable[[], bool]], bool]

# In work that runs in the background of a computation: set once the computation waits for it.
AWAITED: ContextVar[Event | None] = ContextVar("AWAITED", default=None)

# What usually causes a long wait in a collective, by a part of its label.
ADVICE: dict[str, str] = {}
# Ranks that skip a collective would wait in a later one, and answer from there.
_SILENT = "that host does not answer: the link or the host is down, or all its ranks are busy"


def is_in_background() -> bool:
    """Whether this is background work that the training is not waiting for."""
    awaited = AWAITED.get()
    return awaited is not None and not awaited.is_set()


class Late(NamedTuple):
    """The ranks that cause a delay.

    Attributes:
        ranks: the late ranks, sorted, without those that wait themselves.
        words: where each of them was last seen.
        where: the operation in which this rank waits; may be empty.
        known_as: how users know the late ranks; empty for the ranks themselves.
        is_silent: whether they are all on other hosts, from which no rank has answered.
    """

    ranks: list[int]
    words: list[str]
    where: str = ""
    known_as: str = ""
    is_silent: bool = False

    @property
    def lines(self) -> list[str]:
        """The words, unless they are too many, and advice if there is any."""
        left_out = len(self.words) - _MOST_LINES
        advice = [text for label, text in ADVICE.items() if label in self.where]
        if advice and self.is_silent:
            advice = [_SILENT]
        return [*self.words[:_MOST_LINES], *[f"and {left_out} more"] * (left_out > 0), *advice]

    def __str__(self) -> str:
        place = f"in {self.where} " if self.where else ""
        return f"{place}for {self.known_as or name_ranks(self.ranks)}"


class Monitor:
    """What one rank of a group knows of the others; ``missing`` are the ranks for which it waits.

    Attributes:
        world_rank: its number in the world.
        kind: what messages call it: "rank", or "worker" if it is several ranks.
        has_deadline: whether a wait for these ranks ends with an error after the deadline.
    """

    world_rank: int
    kind = "rank"
    has_deadline = True

    @property
    def name(self) -> str:
        """This rank as text, as in "rank 3"."""
        return f"{self.kind} {self.world_rank}"

    def check(self, missing: Sequence[int]) -> None:
        """Raises RankFailure if one of the ranks has ended or failed."""
        raise NotImplementedError

    def late(self, missing: Sequence[int]) -> Late:
        """The ranks that cause the delay, as far as that is known."""
        raise NotImplementedError

    def computed_s(self) -> float:
        """How long this rank itself has just computed between two collectives."""
        return 0.0

    def show(self, missing: Sequence[int]) -> None:
        """Tells others for which ranks this one waits; empty if it does not wait any more."""

    def ask(self, missing: Sequence[int]) -> float:
        """Requests more information; returns the seconds until it should be there."""
        return 0.0

    def should_report(self, missing: Sequence[int], since: float) -> bool:
        """Whether this rank should print the message, because no other one has since then.

        By default, rank 0 prints it, or rank 1 if rank 0 is late.
        """
        return self.world_rank <= 1


class UnknownRanks(Monitor):
    """A monitor for ranks that are not connected yet, so that nothing is known of them."""

    def __init__(self, rank: int, words: str, check: Callable[[Sequence[int]], None]) -> None:
        self.world_rank, self._words, self._check = rank, words, check

    def check(self, missing: Sequence[int]) -> None:
        self._check(missing)

    def late(self, missing: Sequence[int]) -> Late:
        return Late(sorted(missing), [self._words])


class Pace(Protocol):
    """The virtual time of one rank in a simulation, in all its groups."""

    def now(self) -> float:
        """The current time in seconds."""

    def pause(self, done: Callable[[], bool]) -> bool:
        """Lets other ranks run until ``done()`` is true, or something about them may have changed.

        Returns:
            False if no rank can continue.
        """

    def executor(self) -> Executor:
        """Runs a group's background work, one thing at a time."""

    def beside(self, turn: Turn) -> Repeated:
        """Runs background work step by step, like ``Communicator.beside``."""

    def begin(self) -> float:
        """The time at which a collective begins, after this rank's computation."""

    def ends(self, moved: Callable[[], Traffic], number: int) -> Clock:
        """A clock for the ends of a group's collectives, with the time for shared memory.

        Args:
            moved: returns what this rank has moved in the group so far.
            number: identifies the group; equal on all its ranks.
        """


class Waiter:
    """Waits for one rank.

    Attributes:
        waited_s: the total time spent waiting, in seconds.
    """

    def __init__(
        self,
        patience: Patience,
        monitor: Monitor,
        clock: Clock = time.monotonic,
        pause: Pause | None = None,
        progress: Callable[[], bool] | None = None,
    ) -> None:
        """
        Args:
            patience: how long a wait may last.
            monitor: provides information about other ranks.
            clock: returns the time in seconds.
            pause: in a simulation, waits instead of sleeping; see ``Pace``. There is no deadline
                then, and a wait fails only if no rank can continue.
            progress: called between polls, as ``Transport.make_progress``.
        """
        self.waited_s = 0.0
        self._progress = progress or (lambda: False)
        self._patience, self._monitor, self._clock = patience, monitor, clock
        self._usual, self._pause = Usual(), pause

    @property
    def deadline_s(self) -> float:
        """How long a wait that begins now may last."""
        return self._patience.fail_after_s(self._usual.seconds(self._clock()))

    def poll_s(self) -> float:
        """How long a kernel may poll before it leaves a wait to ``until``."""
        awaited = AWAITED.get()
        is_in_foreground = awaited is None or awaited.is_set()
        return _PROGRESS_AFTER_S if is_in_foreground and self._pause is None else 0.0

    def is_done_soon(self, done: Callable[[], bool]) -> bool:
        """Polls for at most ``poll_s``, before work that pays off only on a slow link."""
        if not (poll_s := self.poll_s()):
            return done()
        begin = now = self._clock()
        while not (is_done := done()) and now < begin + poll_s:
            os.sched_yield()
            now = self._clock()
        self.waited_s += now - begin
        return is_done

    def until(
        self,
        done: Callable[[], bool],
        missing: Missing,
        monitor: Monitor | None = None,
        *,
        spin_s: float = _LONGEST_SPIN_S,
        backs_off: bool = False,
    ) -> None:
        """Waits until ``done()`` is true; ``missing()`` returns the ranks for which it waits.

        ``monitor`` provides information about them; None means that of the group. It polls for at
        most ``spin_s`` before it sleeps. ``backs_off`` lets each sleep in the background be as long
        as the wait so far; it suits waits in which polling moves no data.
        """
        monitor = monitor or self._monitor
        if done():
            return
        begin = self._clock()
        try:
            if self._pause is not None:
                self._wait_simulated(self._pause, done, missing, monitor)
                return
            for _ in range(1 if is_in_background() else _SPINS):
                os.sched_yield()
                if done():
                    return
                waited_s = self._clock() - begin
                if waited_s > spin_s:
                    break
                if waited_s > _PROGRESS_AFTER_S:
                    self._progress()
            self._wait_long(done, missing, monitor, begin, backs_off)
        finally:
            self.waited_s += self._clock() - begin

    @staticmethod
    def _wait_simulated(
        pause: Pause, done: Callable[[], bool], missing: Missing, monitor: Monitor
    ) -> None:
        while True:
            can_continue = pause(done)
            if done():
                return
            absent = missing()
            if absent:
                monitor.check(absent)
            if not can_continue:
                late = monitor.late(absent)
                place = f" in {late.where}" if late.where else ""
                words = "; ".join(late.lines)
                raise RankSilent(f"no rank can continue{place}: {words}", late.ranks)

    def _wait_long(
        self,
        done: Callable[[], bool],
        missing: Missing,
        monitor: Monitor,
        begin: float,
        backs_off: bool,
    ) -> None:
        self._usual.note(monitor.computed_s(), begin)
        usual_s = self._usual.seconds(begin)
        wait = _LongWait(self._patience, usual_s, monitor, missing, begin)
        try:
            while True:
                poll_begin = thread_time()
                if done():
                    break
                has_moved_data = thread_time() - poll_begin > _BUSY_POLL_S
                wait.update(self._clock(), done)
                nap_s = min(_NAP_SHARE * wait.waited_s, _LONGEST_NAP_S)
                if (awaited := AWAITED.get()) is not None and not awaited.is_set():
                    if backs_off:
                        nap_s = min(wait.waited_s, _LONGEST_BACKOFF_S)
                    awaited.wait(max(nap_s, _NAP_IN_BACKGROUND_S))
                    self._progress()
                elif has_moved_data:
                    os.sched_yield()
                else:
                    time.sleep(max(nap_s, _NAP_S))
                    self._serve_program(done, max(nap_s, _NAP_S))
        finally:
            wait.hide()
        wait.end()
        # Another rank that is as late next time should cause no message.
        self._usual.note(2 * wait.waited_s, wait.now)

    def _serve_program(self, done: Callable[[], bool], duration_s: float) -> None:
        """Polls between two sleeps, since a long message may need thousands of calls."""
        end = time.monotonic() + duration_s
        while self._progress() and not done() and time.monotonic() < end:
            os.sched_yield()


class _LongWait:
    """One wait that is too long for polling.

    Attributes:
        now: the time of the last look.
        waited_s: its duration at that time, without pauses in which the process was stopped.
    """

    def __init__(
        self,
        patience: Patience,
        usual_s: float,
        monitor: Monitor,
        missing: Missing,
        begin: float,
    ) -> None:
        self.now, self.waited_s = begin, 0.0
        self._monitor, self._missing = monitor, missing
        self._fail_after_s = patience.fail_after_s(usual_s) if monitor.has_deadline else math.inf
        self._ask_after_s = patience.say_after_s(usual_s)
        self._say_after_s: float | None = None
        self._look_at = begin + _FIRST_LOOK_S
        self._since = begin
        self._shown = self._has_reported = self._asked_last = False

    def update(self, now: float, done: Callable[[], bool]) -> None:
        """Checks the other ranks, and prints messages if it is time.

        Raises:
            RankFailure: if a rank has failed or ended; RankSilent if the deadline has passed.
        """
        self.waited_s += min(now - self.now, _LONGEST_STEP_S)
        self.now = now
        if now >= self._look_at:
            self._look_at = now + _LOOK_EVERY_S
            self._look(done)
        if self.waited_s >= self._fail_after_s and (absent := self._missing()):
            late, words = self._monitor.late(absent), f"waited {self.waited_s:.1f} s"
            reason = f"{words} (deadline {self._fail_after_s:g} s) {late}: {'; '.join(late.lines)}"
            raise RankSilent(reason, late.ranks)
        if self.waited_s >= self._ask_after_s and (absent := self._missing()):
            self._say_after_s = self.waited_s + self._monitor.ask(absent)
            self._ask_after_s = 2 * self.waited_s
        if self._say_after_s is not None and self.waited_s >= self._say_after_s:
            self._say()
        if self.waited_s >= self._fail_after_s - _ASK_BEFORE_S and not self._asked_last:
            self._asked_last = True
            self._monitor.ask(self._missing())

    def hide(self) -> None:
        """Tells others that this rank does not wait any more."""
        if self._shown:
            self._monitor.show(())

    def end(self) -> None:
        """Prints that the wait is over, if a message was printed before."""
        if self._has_reported:
            seconds = f"{self.waited_s:.0f} s"
            log.warning(f"{self._monitor.name} continues after {seconds}")

    def _look(self, done: Callable[[], bool]) -> None:
        """Raises if a missing rank has failed or ended, unless it had done its part before."""
        absent = self._missing()
        if not absent:
            return
        if self.waited_s >= _SHOW_AFTER_S:
            self._monitor.show(absent)
            self._shown = True
        try:
            self._monitor.check(absent)
        except RankFailure:
            if not done():
                raise

    def _say(self) -> None:
        """Prints which ranks are late, if no other rank does."""
        self._say_after_s, since = None, self._since
        self._since = self.now
        absent = self._missing()
        if absent and self._monitor.should_report(absent, since):
            self._has_reported = True
            late, name = self._monitor.late(absent), self._monitor.name
            then = f" (until {self._fail_after_s:g} s)" if math.isfinite(self._fail_after_s) else ""
            head = f"{name} has waited {self.waited_s:.0f} s {late}{then}:"
            log.warning("\n  ".join([head, *late.lines]))
