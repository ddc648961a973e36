"""Stands in for the program's signal handlers, and runs each one that it holds exactly once.

``signals.py`` decides which signals to hold, and for how long.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial, wraps
from inspect import unwrap
from types import FrameType
from typing import Any, Protocol

from localsgd.comm.support.patches import Feature, Function

Handler = Callable[[int, FrameType | None], Any]

_NUMBERS = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
# The first of these that the program leaves alone interrupts the main thread. The held signal
# itself would count twice in an event loop.
_WAKING = signal.SIGURG, signal.SIGWINCH, *range(signal.SIGRTMIN, signal.SIGRTMAX)
# A launcher forwards the signal that Slurm has already sent to all processes.
_ECHO_S = 0.5
# For this long after a handler has run, signals pass at once, such as those that it forwards.
_OPEN_S = 3.0

# ``signal`` calls this module, so its patches also reach functions that were imported by name.
_NATIVE: Any = sys.modules["_signal"]
_set_handler = _NATIVE.signal
_get_handler = _NATIVE.getsignal

_UNSYNCHRONIZED = "in local steps, each host runs the program's signal handlers at its own step"
# If the program has handlers, it also takes SIGURG, and Python's wakeup descriptor if that is free.
_HOLDING = Feature("wrap: holding signal handlers", lost=_UNSYNCHRONIZED)
DELIVERY = Feature("wrap: running held handlers before training ends", lost=_UNSYNCHRONIZED)
_DELIVERY_AT_EXIT = Feature(
    "wrap: running held handlers before os._exit", lost="os._exit drops a held signal"
)


class Policy(Protocol):
    def should_hold(self, number: int) -> bool:
        """Must be safe in a signal handler, and in any thread."""

    def wait(self, arrived: Callable[[], set[int]], has_run: Callable[[], bool]) -> None:
        """Returns when the handlers of the arrived signals have run, or should wait no longer."""


@dataclass(frozen=True)
class _StandIn:
    handler: Handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        HANDLERS.receive(self.handler, number, frame)


class Handlers:
    """The signal handlers of this process.

    Attributes:
        policy: None lets all signals pass.
        mask: has a bit for each signal whose handler can be held.
        held: the handlers that have yet to run, by signal.
        deliveries: how many holds have ended.
    """

    def __init__(self) -> None:
        self.policy: Policy | None = None
        self.mask = 0
        self.held: dict[int, Handler] = {}
        self.deliveries = 0
        # The value of ``deliveries`` when another thread last asked for the next one.
        self._requested = -1
        self._held_s = self._open_until_s = 0.0
        self._is_installed = False
        # Wakes the thread; None until the program has a handler.
        self._pipe: int | None = None
        self._waking = 0

    def install(self) -> None:
        """Stands in for present and future handlers; the program still sees its own."""
        if self._is_installed or not _is_main_thread():
            return
        self._is_installed = True
        # Without this rank's handlers, the others hold none either.
        if not (DELIVERY.use() and _HOLDING.use(self)):
            return
        for number in _NUMBERS:
            if _can_hold(handler := signal.getsignal(number)):
                self._set(number, handler)

    def receive(self, handler: Handler, number: int, frame: FrameType | None) -> None:
        """Runs a handler now or later."""
        if self.held and time.monotonic() < self._held_s + _ECHO_S:
            self.held[number] = handler
        elif not self.held and self._should_hold(number):
            self._held_s = time.monotonic()
            self.held[number] = handler
            assert self._pipe is not None
            os.write(self._pipe, bytes([number]))
        else:
            self.deliver_held()
            handler(number, frame)

    def deliver(self, frame: FrameType | None = None) -> None:
        """Ends the hold, and runs its handlers. Other threads only ask the main one to do that."""
        if not _is_main_thread():
            self._request(self.deliveries)
            return
        self._open_until_s = time.monotonic() + _OPEN_S
        held, self.held = self.held, {}
        self.deliveries += 1
        # All run, even if one raises an exception.
        with ExitStack() as calls:
            for number, handler in reversed(held.items()):
                calls.callback(handler, number, frame or sys._getframe(1))

    def deliver_held(self) -> None:
        """As ``deliver``, but has no effect if nothing is held."""
        if self.held:
            self.deliver()

    def renew_held(self) -> None:
        """After a step, renewed handlers take over the held signals.

        One that has seen no step may belong to something else, such as an evaluation.
        """
        held = self.held
        for number in [*held]:
            if isinstance(current := _get_handler(number), _StandIn):
                held[number] = current.handler

    @_HOLDING.patch("_signal", "getsignal")
    def _get_for_program(self, original: Function, number: int) -> object:
        return _unwrapped(original(number))

    @_HOLDING.patch("_signal", "signal")
    def _set_for_program(self, original: Function, number: int, handler: Any) -> Any:
        return self._set(number, handler)

    def _set(self, number: int, handler: Any) -> Any:
        if number == self._waking and _is_main_thread():
            self._take_free_signal()
        if number not in _NUMBERS or not _is_main_thread():
            return _unwrapped(_set_handler(number, handler))
        self._replace_held(number, handler)
        if _can_hold(handler):
            if self._pipe is None and self.policy is not None:
                self._pipe = self._start_thread()
            self.mask |= 1 << number
        else:
            self.mask &= ~(1 << number)
        former = _set_handler(number, _StandIn(handler) if _can_hold(handler) else handler)
        # The signal may have arrived just now.
        self._replace_held(number, handler)
        return _unwrapped(former)

    def _replace_held(self, number: int, handler: Any) -> None:
        """The hold continues if a handler is only renewed; any other might ignore the signal."""
        former = self.held.get(number)
        if former is not None and _definition_of(former) != _definition_of(handler):
            self.deliver()

    def _take_free_signal(self) -> None:
        number = next(number for number in _WAKING if _get_handler(number) == signal.SIG_DFL)
        _set_handler(number, self._wake)
        self._waking = number

    def _should_hold(self, number: int) -> bool:
        policy = self.policy
        if policy is None or self._pipe is None or time.monotonic() < self._open_until_s:
            return False
        return bool(self.mask >> number & 1) and policy.should_hold(number)

    def _start_thread(self) -> int:
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        # Python runs no handler while the main thread waits in a collective, but it writes here.
        if (taken := signal.set_wakeup_fd(writing, warn_on_full_buffer=False)) != -1:
            signal.set_wakeup_fd(taken)
        else:
            os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
        os.register_at_fork(after_in_child=self._forget)
        self._take_free_signal()
        _DELIVERY_AT_EXIT.use()
        threading.Thread(
            target=self._run, args=[reading], name="localsgd-signals", daemon=True
        ).start()
        return writing

    def _forget(self) -> None:
        """A forked process has neither the thread nor its parent's signals."""
        self.policy = self._pipe = None
        self.held = {}

    def _run(self, pipe: int) -> None:
        while True:
            self._limit_hold(os.read(pipe, 1)[0])

    def _limit_hold(self, number: int) -> None:
        deliveries = self.deliveries
        if self._requested == deliveries or not (self.held or self._should_hold(number)):
            return

        def arrived() -> set[int]:
            return {number, *self.held.copy()}.intersection(_NUMBERS)

        try:
            if (policy := self.policy) is not None:
                policy.wait(arrived, lambda: self.deliveries != deliveries)
        finally:
            self._request(deliveries)

    def _request(self, deliveries: int) -> None:
        if self.deliveries == deliveries:
            self._requested = deliveries
            signal.pthread_kill(threading.main_thread().ident or 0, self._waking)

    def _wake(self, number: int, frame: FrameType | None) -> None:
        if self._requested == self.deliveries:
            self.deliver(frame)


HANDLERS = Handlers()


@_DELIVERY_AT_EXIT.patch("os", "_exit")
@DELIVERY.patch("torch.distributed", "destroy_process_group")
# For a program that has imported that function by name.
@DELIVERY.patch("torch.distributed.distributed_c10d", "_update_default_pg")
def _deliver_first(original: Function, /, *arguments: Any, **named: Any) -> Any:
    """Runs the held handlers before a function after which it would be too late."""
    HANDLERS.deliver_held()
    return original(*arguments, **named)


def delivering_on_error[**Arguments, Result](
    function: Callable[Arguments, Result],
) -> Callable[Arguments, Result]:
    """Runs the held handlers before an error leaves a function."""

    @wraps(function)
    def call(*arguments: Arguments.args, **named: Arguments.kwargs) -> Result:
        try:
            return function(*arguments, **named)
        except StopIteration:
            raise
        except BaseException:
            HANDLERS.deliver_held()
            raise

    return call


@DELIVERY.patch("torch.utils.data.dataloader:_BaseDataLoaderIter", "__next__")
# torch calls it on SIGCHLD, wherever the program is.
@DELIVERY.patch("torch.utils.data._utils.signal_handling", "_error_if_any_worker_fails")
@delivering_on_error
def _pass_on(original: Function, /, *arguments: Any, **named: Any) -> Any:
    return original(*arguments, **named)


def _can_hold(handler: object) -> bool:
    # asyncio's does nothing: its loop reads the wakeup descriptor.
    is_of_asyncio = getattr(handler, "__module__", "") == "asyncio.unix_events"
    return callable(handler) and handler is not signal.default_int_handler and not is_of_asyncio


def _definition_of(handler: object) -> object:
    """The same for all handlers that differ only in the values that they carry."""
    # All functions with one decorator have its code.
    handler = unwrap(handler) if callable(handler) else handler
    if isinstance(handler, partial):
        return _definition_of(handler.func)
    return getattr(handler, "__code__", type(handler))


def _unwrapped(handler: object) -> object:
    if handler == HANDLERS._wake:
        return _NATIVE.SIG_DFL
    return handler.handler if isinstance(handler, _StandIn) else handler


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
