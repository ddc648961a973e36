"""Lets ranks that are at different steps agree where to stop, without a collective in any step.

Nothing is sent until a rank gets a signal. It then reports its next step to all others, and each
answers with its own, from a thread, since it may be waiting in a round. All train up to the highest
of these steps, where they can save together. First each confirms that it has all reports, since
gloo loses the messages of a rank that has ended.
"""

from __future__ import annotations

import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, cast
from weakref import WeakKeyDictionary

from localsgd.comm import Communicator, RankFailure
from localsgd.comm.groups.group import Group
from localsgd.comm.support.log import log
from localsgd.comm.transport import RECORD_BYTES, Transport

# Who writes a checkpoint: all ranks together, this one alone, or another one alone.
type Saver = Literal["all", "this", "other"]

_POLL_S = 0.2
# gloo hands over one record at a time, so polls are frequent for a while after each.
_SHORT_POLL_S, _BUSY_S = 0.005, 1.0
# How long a rank with an exception waits for the others to have one, too.
_FAILING_S = 10.0
# How long it waits for answers that must come, or for another rank to save.
_DEADLINE_S = 600.0

_CHANNELS: WeakKeyDictionary[Transport, Transport] = WeakKeyDictionary()


class Stopping:
    """The agreements of one training.

    Attributes:
        reasons: those for which the ranks have stopped so far.
    """

    def __init__(self, comm: Communicator) -> None:
        """Collective; ``close`` it when training ends."""
        self._comm, self._transport = comm, cast(Group, comm).transport
        number = max(comm.collect(self._transport.next_number, label="the start of training"))
        if self._transport not in _CHANNELS:
            _CHANNELS[self._transport] = self._transport.split(range(comm.size), number)
        self._channel = _CHANNELS[self._transport]
        # Records of an earlier training may still arrive. After this, all ranks have the channel.
        self._name = comm.collect(time.time_ns())[0]
        self.reasons: list[str] = []
        self._wanted: list[str] = []
        self._steps = self._stops = 0
        self._saves_alone = False
        # What each rank has sent, by topic.
        self._records: defaultdict[str, dict[int, Any]] = defaultdict(dict)
        self._is_rank_lost = False
        self._next_check_s = self._busy_until_s = 0.0
        # The program's signal handler may raise anywhere. A ``with`` of a condition runs Python
        # code, and could then leave the lock held, for which ``close`` would wait forever.
        self._lock = threading.RLock()
        self._pause = threading.Condition(self._lock)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._listen, name="localsgd-stop", daemon=True)
        self._thread.start()

    def request(self, reason: str) -> None:
        """Asks all ranks to stop, at most once for each reason; safe in a signal handler."""
        self._wanted.append(reason)

    def share(self, topic: str, value: int | None) -> None:
        """Sends a value if it is new, and receives those of the others; None withdraws it."""
        with self._lock:
            if self._closed.is_set():
                return
            if self._records[topic].get(self._channel.rank) != value:
                self._send(topic, value)
            self._receive()

    def shared(self, topic: str) -> dict[int, int]:
        """The latest value that has arrived from each rank; safe in a signal handler."""
        values = self._records[topic].copy()
        return {rank: value for rank, value in values.items() if value is not None}

    def can_agree(self) -> bool:
        """False after ``close``, or if a rank has ended before the next stop was agreed on."""
        with self._lock:
            if self._closed.is_set():
                return False
            reports = self._records[f"stop {self._stops}"]
            return len(reports) == self._channel.size or not self._has_lost_rank()

    def after_step(self) -> list[str]:
        """The reasons to stop after this step, which are equal on all ranks."""
        with self._lock:
            self._await_reports()
            reports = self._records[f"stop {self._stops}"]
            self._steps += 1
            if not reports or self._steps < max(step for step, _ in reports.values()):
                return []
            found = sorted({it for _, own in reports.values() for it in own} - {*self.reasons})
            self.reasons += found
            self._stops += 1
            return found

    def after_exception(self, step: int) -> Saver:
        """Who saves: all ranks if all fail in the same step, otherwise this one or another.

        The rank that saves alone must call ``close`` afterwards; the others return only then.
        """
        with self._lock:
            failed, plans = self._records["failed"], self._records["plan"]
            rank, size = self._channel.rank, self._channel.size
            if not self._is_whole():
                return "other" if self._comm.rank else "this"
            self._send("failed", step)
            self._wait(lambda: len(failed) == size or bool(plans), _FAILING_S)
            is_common = len(failed) == size and len({*failed.values()}) == 1
            is_first = rank == min(failed) and "this" not in plans.values()
            self._send("plan", "all" if is_common else "this" if is_first else "other")
            if is_common:
                # Another rank may have stopped waiting just before the last one failed.
                self._wait(lambda: len(plans) == size or self._has_lost_rank())
                if [*plans.values()] == ["all"] * size:
                    return "all"
                is_first = rank == 0 and "this" not in plans.values()
            if not is_first:
                self._wait(lambda: bool(self._records["saved"]) or self._has_lost_rank())
            self._saves_alone = is_first
            return "this" if is_first else "other"

    def close(self) -> None:
        """Stops answering and sharing. Not collective."""
        # A thread that is inside gloo when Python shuts down would abort the process.
        with self._lock:
            self._closed.set()
        self._thread.join()
        if self._saves_alone:
            self._send("saved", True)

    def _is_whole(self) -> bool:
        """Whether the job has the ranks with which training began."""
        return cast(Group, self._comm).transport is self._transport

    def _has_lost_rank(self) -> bool:
        """Whether a rank has ended. A check may send messages, so it is not made in each call."""
        if not self._is_rank_lost and time.monotonic() >= self._next_check_s:
            self._next_check_s = time.monotonic() + _POLL_S
            try:
                self._channel.check(range(self._channel.size))
            except RankFailure:
                self._is_rank_lost = True
        return self._is_rank_lost

    def _await_reports(self) -> None:
        """If a rank wants to stop, waits until all know at which steps the others are."""
        size = self._channel.size
        reports = self._records[f"stop {self._stops}"]
        confirmed = self._records[f"confirmed {self._stops}"]

        def is_settled() -> bool:
            self._answer()
            return not reports or len(confirmed) == size or self._has_lost_rank()

        if self._is_whole() and not is_settled() and not self._wait(is_settled):
            missing = sorted({*range(size)} - {*(confirmed or reports)})
            raise RankFailure(f"ranks {missing} have not answered a request to stop", missing)
        is_cut_off = not self._is_whole() or (self._is_rank_lost and len(reports) < size)
        # The channel has ended with the lost rank, so each rank acts on its own signal.
        if is_cut_off and {*self._wanted} - {*self.reasons}:
            reports[self._channel.rank] = [0, [*self._wanted]]

    def _listen(self) -> None:
        # The training notices a lost rank by itself.
        with suppress(RankFailure):
            while not self._closed.wait(self._pause_s()) and self._is_whole():
                with self._lock:
                    self._answer()

    def _pause_s(self) -> float:
        return _SHORT_POLL_S if time.monotonic() < self._busy_until_s else _POLL_S

    def _answer(self) -> None:
        """Reports this rank's next step, if it or another rank wants to stop."""
        self._receive()
        topic, rank = f"stop {self._stops}", self._channel.rank
        reports, wanted = self._records[topic], sorted({*self._wanted} - {*self.reasons})
        if (wanted or reports) and rank not in reports:
            self._send(topic, [self._steps + 1, wanted])
            if rank == 0:
                log.warning("got a signal: training continues until all workers are at one step")
        confirmation = f"confirmed {self._stops}"
        if len(reports) == self._channel.size and rank not in self._records[confirmation]:
            self._send(confirmation, True)

    def _send(self, topic: str, value: Any) -> None:
        rank = self._channel.rank
        self._records[topic][rank] = value
        record = json.dumps([self._name, topic, rank, value]).encode().ljust(RECORD_BYTES)
        for other in range(self._channel.size):
            if other != rank:
                self._channel.announce(record, other)

    def _receive(self) -> None:
        for name, topic, rank, value in map(json.loads, self._channel.news()):
            self._busy_until_s = time.monotonic() + _BUSY_S
            if name == self._name:
                self._records[topic][rank] = value

    def _wait(self, is_done: Callable[[], bool], limit_s: float = _DEADLINE_S) -> bool:
        """Receives until something holds; returns whether it does. Lends out the lock."""
        end_s = time.monotonic() + limit_s
        self._receive()
        while not is_done() and time.monotonic() < end_s:
            self._pause.wait(_SHORT_POLL_S)
            self._receive()
        return is_done()
