"""Lets ranks that are at different steps agree where to stop, without a collective in any step.

Nothing is sent until a rank gets a signal. It then reports its next step to all others, and each
answers with its own, from a thread, since it may be waiting in a round. All train up to the highest
of these steps, where they can save together.
"""

from __future__ import annotations

import json
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, TypeAlias, cast
from weakref import WeakKeyDictionary

from localsgd.comm import Communicator, RankFailure
from localsgd.comm.group import Group
from localsgd.comm.log import log
from localsgd.comm.transport import RECORD_BYTES, Transport

# Who writes a checkpoint: all ranks together, this one alone, or another one alone.
Saver: TypeAlias = Literal["all", "this", "other"]

_POLL_S = 0.2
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
        self._lock, self._closed = threading.RLock(), threading.Event()
        self._thread = threading.Thread(target=self._listen, name="localsgd-stop", daemon=True)
        self._thread.start()

    def request(self, reason: str) -> None:
        """Asks all ranks to stop, at most once for each reason; safe in a signal handler."""
        self._wanted.append(reason)

    def share(self, topic: str, value: int | None) -> dict[int, int]:
        """Sends a value if it is new, and returns the latest of each rank; None withdraws it."""
        with self._lock:
            values = self._records[topic]
            if values.get(self._channel.rank) != value:
                self._send(topic, value)
            self._receive()
            return {rank: latest for rank, latest in values.items() if latest is not None}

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
                self._wait(lambda: len(plans) == size)
                if {*plans.values()} == {"all"}:
                    return "all"
                is_first = rank == 0 and "this" not in plans.values()
            if not is_first:
                self._wait(lambda: bool(self._records["saved"]))
            self._saves_alone = is_first
            return "this" if is_first else "other"

    def close(self) -> None:
        """Stops answering. Not collective."""
        self._closed.set()
        self._thread.join()
        if self._saves_alone:
            self._send("saved", True)

    def _is_whole(self) -> bool:
        """Whether the job has the ranks with which training began."""
        return cast(Group, self._comm).transport is self._transport

    def _await_reports(self) -> None:
        """If a rank wants to stop, waits until all have said at which step they are."""
        reports = self._records[f"stop {self._stops}"]
        if not self._is_whole():
            # The channel has ended with the lost rank, so each rank acts on its own signal.
            if {*self._wanted} - {*self.reasons}:
                reports[self._channel.rank] = [0, [*self._wanted]]
            return
        self._answer()
        if reports and not self._wait(lambda: len(reports) == self._channel.size):
            missing = sorted({*range(self._channel.size)} - reports.keys())
            raise RankFailure(f"ranks {missing} have not answered a request to stop", missing)

    def _listen(self) -> None:
        # The training notices a lost rank by itself.
        with suppress(RankFailure):
            while not self._closed.wait(_POLL_S) and self._is_whole():
                with self._lock:
                    self._answer()

    def _answer(self) -> None:
        """Reports this rank's next step, if it or another rank wants to stop."""
        self._receive()
        topic, rank = f"stop {self._stops}", self._channel.rank
        reports, wanted = self._records[topic], sorted({*self._wanted} - {*self.reasons})
        if (wanted or reports) and rank not in reports:
            self._send(topic, [self._steps + 1, wanted])
            if rank == 0:
                log.warning("got a signal: training continues until all workers are at one step")

    def _send(self, topic: str, value: Any) -> None:
        rank = self._channel.rank
        self._records[topic][rank] = value
        record = json.dumps([self._name, topic, rank, value]).encode().ljust(RECORD_BYTES)
        for other in range(self._channel.size):
            if other != rank:
                self._channel.announce(record, other)

    def _receive(self) -> None:
        for name, topic, rank, value in map(json.loads, self._channel.news()):
            if name == self._name:
                self._records[topic][rank] = value

    def _wait(self, is_done: Callable[[], bool], limit_s: float = _DEADLINE_S) -> bool:
        """Receives until something holds; returns whether it does."""
        end_s = time.monotonic() + limit_s
        self._receive()
        while not is_done() and time.monotonic() < end_s:
            time.sleep(0.005)
            self._receive()
        return is_done()
