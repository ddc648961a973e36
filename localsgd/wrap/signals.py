"""Holds a signal back until all hosts are at one step, where DDP would have them.

In local steps hosts drift apart. A handler that makes the program save and stop would do so at
another step on each host, and they would wait for each other in different places.
"""

from __future__ import annotations

import atexit
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any

from localsgd.comm import Communicator, RankFailure
from localsgd.frameworks.stopping import Stopping

Handler = Callable[[int, FrameType | None], Any]

_NUMBERS = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
# How long a signal waits for the other hosts to get one, too. For as long after a handler has run,
# further signals pass at once, such as those that it forwards.
_ALONE_S = 3.0
# A launcher forwards the signal that Slurm has already sent to all processes.
_ECHO_S = 0.5
# If no rank takes a step, as in an evaluation, the handler runs after this time: the first if all
# have taken the same number of steps.
_IDLE_S, _STUCK_S = 3.0, 60.0
_POLL_S, _LOOK_S = 0.05, 1.0


@dataclass(frozen=True)
class _Deferred:
    """Stands in for a handler of the program."""

    signals: Signals
    handler: Handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.signals.receive(self.handler, number, frame)


class Signals:
    """The signals of one rank, for which the program has its own handlers."""

    def __init__(self, comm: Communicator, steps: int, is_local: Callable[[], bool]) -> None:
        """Collective; ``steps`` are those that all ranks have taken so far."""
        self.comm = comm
        self._steps = steps
        self._is_local = is_local
        self._stopping = Stopping(comm)
        self._process = os.getpid()
        self._actions: dict[str, Callable[[], None]] = {}
        self._held: dict[int, Handler] = {}
        self._held_s = self._next_look_s = self._open_until_s = 0.0
        self._agreements = self._deliveries = 0
        # Whether the thread has sent a signal, on which the main thread runs the handlers.
        self._is_released = False
        self._lock = threading.RLock()
        # Wakes the thread; None until the program has a handler.
        self._pipe: int | None = None
        atexit.register(self.close)

    def close(self) -> None:
        """Lets all further signals pass. Not collective."""
        self._is_local = lambda: False
        self._stopping.close()

    def common(self, name: str, action: Callable[[], None]) -> Callable[..., None]:
        """A function with which any rank makes all run an action after the same step, once.

        It is safe in a handler and in other threads. Each rank must give the same unique name.
        """
        self._actions[name] = action
        return lambda *unused: self._stopping.request(name)

    def after_step(self, steps: int) -> None:
        """Runs what is due after so many steps; call it where the program may save its state."""
        if time.monotonic() >= self._next_look_s:
            self._defer_handlers()
        reasons: list[str] = []
        while self._steps < steps:
            self._steps += 1
            reasons += self._stopping.after_step()
        for reason in reasons:
            if reason in self._actions:
                self._actions.pop(reason)()
        is_agreed = self._topic in reasons
        self._agreements += is_agreed
        with self._lock:
            # Otherwise the signal of the thread is on its way.
            is_stranded = self._is_released and not any(map(_is_deferred, self._held))
            if is_stranded or (is_agreed and not self._is_released):
                self._deliver()

    def receive(self, handler: Handler, number: int, frame: FrameType | None) -> None:
        """Runs a handler now or later."""
        if os.getpid() != self._process:
            handler(number, frame)
        elif self._is_released:
            self._held.setdefault(number, handler)
            self._deliver(frame)
        elif self._held and time.monotonic() < self._held_s + _ECHO_S:
            self._held[number] = handler
        elif not self._held and self._is_holding():
            self._held_s = time.monotonic()
            self._held[number] = handler
            assert self._pipe is not None
            os.write(self._pipe, bytes([number]))
        else:
            self._deliver(frame)
            handler(number, frame)

    @property
    def _topic(self) -> str:
        return f"signal {self._agreements}"

    def _is_holding(self) -> bool:
        return time.monotonic() >= self._open_until_s and self._is_local()

    def _deliver(self, frame: FrameType | None = None) -> None:
        with self._lock:
            self._open_until_s = time.monotonic() + _ALONE_S
            self._deliveries += 1
            self._is_released = False
            held, self._held = self._held, {}
        for number, handler in held.items():
            handler(number, frame)

    def _defer_handlers(self) -> None:
        """Programs install handlers at any time."""
        self._next_look_s = time.monotonic() + _LOOK_S
        if threading.current_thread() is not threading.main_thread() or not self._is_local():
            return
        for number in _NUMBERS:
            handler = signal.getsignal(number)
            is_own = callable(handler) and handler is not signal.default_int_handler
            if is_own and not (isinstance(handler, _Deferred) and handler.signals is self):
                assert callable(handler)
                self._pipe = self._pipe or self._start_thread()
                signal.signal(number, _Deferred(self, handler))

    def _start_thread(self) -> int:
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        # Python runs no handler while the main thread waits in a collective, but it writes here.
        if (taken := signal.set_wakeup_fd(writing, warn_on_full_buffer=False)) != -1:
            signal.set_wakeup_fd(taken)
        else:
            os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
        threading.Thread(
            target=self._run, args=[reading], name="localsgd-signals", daemon=True
        ).start()
        return writing

    def _run(self, pipe: int) -> None:
        while True:
            number = os.read(pipe, 1)[0]
            deliveries = self._deliveries
            if self._is_released or not _is_deferred(number):
                continue
            if self._held or self._is_holding():
                with suppress(RankFailure):
                    self._await_common_step(deliveries)
                self._release(number, deliveries)

    def _await_common_step(self, deliveries: int) -> None:
        """Returns when the handler has run, or should wait no longer."""
        topic, topology = self._topic, self.comm.topology
        begin_s = moved_s = time.monotonic()
        is_common, before = False, None
        while self._deliveries == deliveries:
            steps = self._stopping.share(topic, self._steps)
            if steps != before:
                before, moved_s = steps, time.monotonic()
            if not is_common and all(steps.keys() & {*host} for host in topology.hosts):
                is_common = True
                self._stopping.request(topic)
            limit_s = _IDLE_S if len({*steps.values()}) == 1 else _STUCK_S
            if time.monotonic() > (moved_s + limit_s if is_common else begin_s + _ALONE_S):
                break
            time.sleep(_POLL_S)
        # A later signal to the other hosts must not wait for this one.
        is_withdrawn = not is_common and topic == self._topic
        self._stopping.share(topic, None if is_withdrawn else self._steps)

    def _release(self, number: int, deliveries: int) -> None:
        with self._lock:
            if self._deliveries != deliveries:
                return
            self._is_released = True
            # If the program has removed its handler, another signal would kill it.
            if _is_deferred(number):
                signal.pthread_kill(threading.main_thread().ident or 0, number)


def _is_deferred(number: int) -> bool:
    return isinstance(signal.getsignal(number), _Deferred)


def handler_of(number: int) -> object:
    """The program's own handler of a signal."""
    handler = signal.getsignal(number)
    return handler.handler if isinstance(handler, _Deferred) else handler
