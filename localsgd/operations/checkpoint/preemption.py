"""Preemption: a batch system or a person signals the job to stop.

A signal can reach any rank at any moment, so it is only recorded. At certain steps, all ranks check
whether one of them was signaled; if so, they save and end together.

Slurm signals every process, including those that read batches for a rank (``DataLoader``,
``Pool``). If one of them ended, the rank would fail or hang before it could save. So processes that
``multiprocessing`` starts block the signal, and a thread in them receives it together with its
sender. Signals from the parent have their usual effect.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing import get_start_method, resource_tracker
from multiprocessing.process import BaseProcess
from pathlib import Path
from types import FrameType
from typing import Any

from localsgd.comm.communicator import Communicator
from localsgd.comm.support.log import log
from localsgd.comm.support.patches import Feature, Function

# EX_TEMPFAIL of sysexits.h: a temporary failure, try again later.
EXIT_CODE = 75
SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP)
# How long a child may need to take a signal.
_TAKEN_WITHIN_S = 5.0

_PROCESS = "multiprocessing.process:BaseProcess"
_CHILDREN = Feature(
    "preemption: protecting data loaders",
    lost="a signal to stop also ends the processes that read batches, so saving may fail",
)
_THEIR_PROGRAMS = Feature(
    "preemption: programs that data loaders start", lost="these programs ignore SIGTERM"
)


def require_signals() -> None:
    """Raises ValueError outside of the main thread, since only that thread gets signals."""
    if threading.current_thread() is not threading.main_thread():
        raise ValueError("preemption must be None if Checkpoints is not made in the main thread")


class Preempted(SystemExit):
    """Ends the program with exit code 75, after a checkpoint was saved.

    Attributes:
        step: the step of the checkpoint.
    """

    def __init__(self, step: int) -> None:
        super().__init__(EXIT_CODE)
        self.step = step


class Notice:
    """Records ``SIGTERM``, ``SIGUSR1`` and ``SIGHUP`` until ``forget``; not in child processes.

    Attributes:
        name: the name of the first signal; empty if there was none.
        ends: whether the program is about to end because of a signal.
    """

    def __init__(self) -> None:
        self.name, self.ends = "", False
        # ``nohup`` ignores SIGHUP, and a program may have its own use for it.
        is_hangup_free = signal.getsignal(signal.SIGHUP) == signal.SIG_DFL or _is_noticed(
            signal.SIGHUP
        )
        numbers = [number for number in SIGNALS if number != signal.SIGHUP or is_hangup_free]
        self._before = {number: signal.signal(number, self._take) for number in numbers}
        protect_children()
        # Forked children get the default action; Python drops signals that come before that.
        os.register_at_fork(
            before=partial(signal.pthread_sigmask, signal.SIG_BLOCK, SIGNALS),
            after_in_parent=partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, SIGNALS),
            after_in_child=self._reset,
        )

    def told_any(self, comm: Communicator, *, is_asked: bool = False) -> bool:
        """Whether any rank got a signal, or ``is_asked`` to stop by a joined worker. Collective."""
        found = comm.collect([self.name, is_asked])
        self.ends = any(name or asked for name, asked in found)
        if self.ends and comm.rank == 0:
            told = [f"rank {rank} by {name}" for rank, (name, _) in enumerate(found) if name]
            words = ", ".join(told) or "by a signal to another worker"
            log.warning(f"asked to stop ({words}): saving")
        return self.ends

    def forget(self) -> None:
        """Restores the former signal handlers, or ignores signals if the program is about to end.

        In that case the signal may still arrive at this rank, and would change the exit code.
        """
        for number, handler in self._before.items():
            if signal.getsignal(number) == self._take:
                signal.signal(number, signal.SIG_IGN if self.ends else handler)

    def _take(self, number: int, _frame: FrameType | None) -> None:
        self.name = self.name or signal.Signals(number).name

    @staticmethod
    def _reset() -> None:
        for number in SIGNALS:
            if _is_noticed(number):
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)


def _is_noticed(number: int) -> bool:
    return isinstance(getattr(signal.getsignal(number), "__self__", None), Notice)


def protect_children() -> None:
    """Makes new ``multiprocessing`` processes ignore stop signals, except from their parent."""
    _CHILDREN.use()


@contextmanager
def _signals(how: int) -> Iterator[None]:
    before = signal.pthread_sigmask(how, SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@_CHILDREN.patch(_PROCESS, "start")
def _start_blocked(original: Function, process: BaseProcess) -> None:
    """Starts a child with blocked signals, which it inherits even through a fork server."""
    method = getattr(process, "_start_method", None) or get_start_method(allow_none=True)
    if method in ("spawn", "forkserver"):
        # These need the tracker, and older Pythons unblock SIGTERM when they start it.
        resource_tracker.ensure_running()
    vars(process)["run"] = partial(_run, process.run, os.getpid())
    with _signals(signal.SIG_BLOCK):
        original(process)
    del vars(process)["run"]


@_CHILDREN.patch(_PROCESS, "terminate")
def _terminate_alone(original: Function, process: BaseProcess) -> None:
    """Terminates a child once it has taken earlier signals: two that wait become one."""
    deadline = time.monotonic() + _TAKEN_WITHIN_S
    while _is_waiting(signal.SIGTERM, process.pid) and time.monotonic() < deadline:
        time.sleep(0.001)
    original(process)


def _is_waiting(number: signal.Signals, pid: int | None) -> bool:
    """Whether a process has not taken this signal yet."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    sets = [int(line.split()[1], 16) for line in lines if line.startswith("ShdPnd:")]
    return any(waiting >> (number - 1) & 1 for waiting in sets)


def _run(run: Callable[[], None], parent: int) -> None:
    """Runs in the child."""
    protect_children()
    _THEIR_PROGRAMS.use()
    signal.signal(signal.SIGURG, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    threading.Thread(target=_heed, args=(parent, threading.get_ident()), daemon=True).start()
    run()


def _heed(parent: int, main_thread: int) -> None:
    """Passes on signals from the parent; once the parent has ended, from any process."""
    while True:
        sent = signal.sigwaitinfo(SIGNALS)
        if sent.si_pid != parent and Path(f"/proc/{parent}").exists():
            continue
        torch_data: Any = sys.modules.get("torch.utils.data")
        if torch_data is not None and torch_data.get_worker_info() is not None:
            os._exit(0)  # like DataLoader's workers; otherwise their parent raises an error
        with _signals(signal.SIG_UNBLOCK):
            signal.raise_signal(sent.si_signo)
        # Wakes the main thread, which runs the program's handler if it has one.
        signal.pthread_kill(main_thread, signal.SIGURG)


@_THEIR_PROGRAMS.patch("subprocess:Popen", "__init__")
def _start_unblocked(original: Function, program: Any, /, *args: Any, **kwargs: Any) -> None:
    """Starts a program without blocked signals, so that ``terminate()`` ends it."""
    with _signals(signal.SIG_UNBLOCK):
        original(program, *args, **kwargs)
