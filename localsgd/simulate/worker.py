"""The virtual time of one simulated worker and of its background work.

The clock does not move while a worker computes. The time is added when it matters to others: at the
beginning of a collective, when background work starts or is waited for, and at the end.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass

from localsgd.comm import Traffic
from localsgd.comm.communicator import Repeated, Turn
from localsgd.simulate.mailboxes import Transfers
from localsgd.simulate.turns import Actor, Done, Stage


@dataclass
class Held:
    """One collective of one group; times are in seconds since the beginning.

    Attributes:
        begin_s: when the first worker arrived.
        met_s: when the last one arrived.
        end_s: when the last one had finished.
        workers: the number of workers that took part.
        host_bytes: bytes that all its workers read and wrote in each other's memory.
        between_bytes: bytes of payload that all its workers sent to other hosts.
    """

    begin_s: float
    met_s: float
    end_s: float
    workers: int = 0
    host_bytes: int = 0
    between_bytes: int = 0

    def add(self, began_s: float, end_s: float, host_bytes: int, between_bytes: int) -> None:
        """Adds one worker's part."""
        self.begin_s = min(self.begin_s, began_s)
        self.met_s = max(self.met_s, began_s)
        self.end_s = max(self.end_s, end_s)
        self.workers += 1
        self.host_bytes += host_bytes
        self.between_bytes += between_bytes


class Lost(RuntimeError):
    """Raised on a simulated worker that is lost according to ``faults``."""


class Worker:
    """The clock of one worker, which has the main thread ``actor`` and others in the background.

    Its steps have taken ``computed_s`` seconds so far.
    """

    def __init__(
        self,
        actor: Actor,
        stage: Stage,
        transfers: Transfers,
        rounds: dict[tuple[int, int], Held],
        step_time_s: float | None,
        speed: float,
        delay: Callable[[int], float],
        lost_at: float,
    ) -> None:
        """
        Args:
            step_time_s: the time of a step at speed 1; None uses this machine's processor time.
            rounds: the collectives so far, by the numbers of group and call.
            delay: returns the additional time of a step.
            lost_at: when the worker is lost.
        """
        self.actor, self.computed_s = actor, 0.0
        self._stage, self._transfers, self._rounds = stage, transfers, rounds
        self._step_time_s, self._speed, self._delay = step_time_s, speed, delay
        self._lost_at = lost_at
        self._progress: memoryview | None = None
        self._steps, self._cpu_s = 0, time.thread_time()

    def start(self, progress: memoryview) -> None:
        """Starts the clock after the worker has met the others. Called on its main thread."""
        self._progress, self._cpu_s = progress, time.thread_time()

    def now(self) -> float:
        return self._stage.now

    def pause(self, done: Done) -> bool:
        return self._stage.wait(done)

    def executor(self) -> Executor:
        return _BackgroundThread(self, self._stage)

    def beside(self, turn: Turn) -> Repeated:
        self.compute()
        return _Repeated(self.actor, self._stage, turn)

    def begin(self) -> float:
        self.compute()
        self._stage.current.began_s = self._stage.now
        return self._stage.now

    def ends(self, moved: Callable[[], Traffic], number: int) -> Callable[[], float]:
        before = Traffic()

        def end() -> float:
            nonlocal before
            after = moved()
            now, before = after - before, after
            host_bytes = now.host_read + now.host_written
            self._stage.sleep(self._stage.now + self._transfers.memory_s(host_bytes))
            began_s = self._stage.current.began_s
            held = self._rounds.setdefault((number, after.calls), Held(began_s, began_s, 0.0))
            held.add(began_s, self._stage.now, host_bytes, now.sent)
            if self._stage.current is self.actor:
                self._cpu_s = time.thread_time()
            return self._stage.now

        return end

    def wait_for(self, done: Done, timeout_s: float | None) -> None:
        """Waits until ``done()`` is true, or for at most ``timeout_s``."""
        self.compute()
        until = math.inf if timeout_s is None else self._stage.now + timeout_s
        if timeout_s is not None:
            self._stage.notify(self.actor.worker, until)
        while not done() and self._stage.now < until:
            self._stage.wait(lambda: done() or self._stage.now >= until)
        if self._stage.current is self.actor:
            self._cpu_s = time.thread_time()

    def compute(self) -> None:
        """Adds the time of the steps since the last call.

        Raises:
            Lost: if the worker is lost in that time.
        """
        if self._progress is None or self._stage.current is not self.actor:
            return
        until = self._stage.now + self._computed_s()
        if until >= self._lost_at:
            self._stage.sleep(self._lost_at)
            raise Lost(f"lost at {self._lost_at:g} s, according to faults")
        self._stage.sleep(until)

    def _computed_s(self) -> float:
        assert self._progress is not None
        steps, self._steps = self._steps, self._progress[0]
        cpu_s = time.thread_time()
        seconds = cpu_s - self._cpu_s
        if self._step_time_s is not None:
            seconds = self._step_time_s * (self._steps - steps)
        seconds /= self._speed
        seconds += sum(self._delay(step + 1) for step in range(steps, self._steps))
        self.computed_s += seconds
        self._cpu_s = cpu_s
        return seconds


class _Repeated:
    """Calls a function again and again until its worker ends, in no virtual time."""

    def __init__(self, worker: Actor, stage: Stage, turn: Turn) -> None:
        self._closed = False

        def repeat() -> None:
            while not (self._closed or worker.ended) and (nap_s := turn(0.0)) is not None:
                stage.sleep(stage.now + nap_s)

        actor = Actor(worker.worker, worker.place, aside=True)
        stage.start(actor, repeat, "localsgd-repeated")

    def close(self) -> None:
        # The caller has the turn, so the thread is not running now.
        self._closed = True


class _BackgroundThread(Executor):
    """A background thread of a worker that runs functions one after the other."""

    def __init__(self, worker: Worker, stage: Stage) -> None:
        self._worker, self._stage = worker, stage
        self._issued: list[Callable[[], None]] = []
        self._actor: Actor | None = None
        self._closed = False

    def submit[**Given, Result](
        self, fn: Callable[Given, Result], /, *args: Given.args, **kwargs: Given.kwargs
    ) -> Future[Result]:
        self._worker.compute()
        future: _SimulatedFuture[Result] = _SimulatedFuture(self._worker)

        def run() -> None:
            try:
                result = fn(*args, **kwargs)
            except BaseException as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        self._issued.append(run)
        if self._has_ended():
            worker = self._worker.actor
            self._actor = Actor(worker.worker, worker.place)
            self._stage.start(self._actor, self._work)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._closed = True
        while wait and not self._has_ended():
            self._stage.wait(self._has_ended)

    def _has_ended(self) -> bool:
        return self._actor is None or self._actor.ended

    def _work(self) -> None:
        while self._issued or (not self._closed and self._stage.wait(self._has_news)):
            if self._issued:
                self._issued.pop(0)()

    def _has_news(self) -> bool:
        return bool(self._issued) or self._closed


class _SimulatedFuture[Result](Future[Result]):
    """The result of background work; while a thread waits for it, others continue."""

    def __init__(self, worker: Worker) -> None:
        super().__init__()
        self._worker = worker

    def done(self) -> bool:
        self._worker.compute()
        return super().done()

    def result(self, timeout: float | None = None) -> Result:
        self._await(timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._await(timeout)
        return super().exception(0)

    def _await(self, timeout: float | None) -> None:
        self._worker.wait_for(super().done, timeout)
