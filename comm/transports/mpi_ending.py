"""How MPI processes end: all together, without lost ones, or all because one fails."""

from __future__ import annotations

import atexit
import math
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from types import TracebackType
from typing import TYPE_CHECKING, NoReturn

from ..errors import RankFailure, RankSilent
from ..support.exit_code import EXIT_CODES, Exit
from ..support.patches import Feature, Function
from ..waiting import Late, Monitor, Patience, Waiter, check_all, fail_all, leave_all
from .mpi_library import FAULT_TOLERANT, MPI, RESPAWN, is_of_lost
from .output import wait_until_read
from .replacing import SUMMONS, WAITING

if TYPE_CHECKING:
    from .mpi import MpiTransport

_NAP_S = 1e-3
# How long a rank that exits with an error lets the others end by themselves, or report it. They may
# be in an MPI call of the program, which never learns of it.
_GRACE_S = 5.0
# The exit code after a checkpoint on preemption, which is no error.
_SAVED = 75


class Shutdown:
    """Ends the messages over one of our communicators, without blocking.

    A message that is never received would be an error when MPI ends, of which UCX warns. After
    ``Free``, it could reach a later communicator.

    Attributes:
        everyone: returns the transport between all its processes.
        is_world: whether these are all processes of the job.
        has_begun: whether this process has left all groups that use the communicator.
    """

    def __init__(self, everyone: Callable[[], MpiTransport], *, is_world: bool) -> None:
        self.everyone = everyone
        self.is_world = is_world
        self.has_begun = False
        self._barrier: MPI.Request | None = None

    def is_complete(self) -> bool:
        """Makes progress; returns whether all processes have received their announcements."""
        if self._barrier is not None and self._barrier.Test():
            return True
        transport = self.everyone()
        transport.sort_news()
        if FAULT_TOLERANT:
            check_all()
        # When all announcements of all processes were received, so were those to this one. If
        # processes are lost, some are never received, and MPI is not ended.
        if self._barrier is None and (Ending.has_lost or MPI.Request.Testall(transport.announced)):
            self._barrier = transport.comm.Ibarrier()
        return False


_SHUTDOWNS: list[Shutdown] = []


def end_together(everyone: Callable[[], MpiTransport], *, is_world: bool = False) -> Shutdown:
    """Makes this process shut a communicator down before MPI ends; arguments as in ``Shutdown``."""
    wait_at_the_end()
    shutdown = Shutdown(everyone, is_world=is_world)
    _SHUTDOWNS.append(shutdown)
    return shutdown


def free_unused() -> None:
    """Frees the communicators that all their processes have left; MPICH has only 2,048."""
    for shutdown in list(_SHUTDOWNS):
        if shutdown.has_begun and not shutdown.is_world and shutdown.is_complete():
            _SHUTDOWNS.remove(shutdown)
            shutdown.everyone().comm.Free()


@cache
def wait_at_the_end() -> None:
    """Makes this process leave its groups and complete each ``Shutdown`` before MPI ends.

    It can wait for the other processes, since MPI does so too when it ends.
    """
    process = os.getpid()
    begun = False

    def end() -> None:
        nonlocal begun
        if begun or MPI.Is_finalized() or os.getpid() != process:
            return
        begun = True
        leave_all()
        SUMMONS.dismiss()
        for waiting in WAITING:
            waiting.end()
        try:
            wait_for_all()
        except RankFailure:
            # The others continue without the lost processes and this one.
            vanish()
        except MPI.Exception as error:
            # Another process has died while ending, and nothing more can be done.
            if not is_of_lost(error):
                raise
            Ending.has_lost = True

    def wait_for_all() -> None:
        has_failed = Exit.code not in (0, _SAVED)
        end_s = time.monotonic() + _GRACE_S if has_failed else math.inf
        pending = list(_SHUTDOWNS)
        for shutdown in pending:
            shutdown.has_begun = True
        worlds = [shutdown.everyone().comm for shutdown in pending if shutdown.is_world]
        job = worlds[0] if worlds else MPI.COMM_WORLD
        # Processes that do not use localsgd may be waiting for this one.
        must_abort = has_failed and not worlds and job.Get_size() > 1

        def have_ended() -> bool:
            pending[:] = [shutdown for shutdown in pending if not shutdown.is_complete()]
            if not pending and not must_abort:
                return True
            if time.monotonic() > end_s:
                _fail(Exit.code)
            time.sleep(_NAP_S)
            return False

        rank = job.Get_rank()
        others = [other for other in range(job.Get_size()) if other != rank]
        # Workers of a fault-tolerant job may leave long before the others.
        patience = Patience(math.inf) if FAULT_TOLERANT else Patience.of_job()
        try:
            Waiter(patience, _AtTheEnd(rank)).until(have_ended, lambda: others)
        except RankSilent as error:
            _show(f"localsgd: rank {rank} {error}\n")
            _fail(1)

    def end_mpi() -> None:
        is_here = not MPI.Is_finalized() and os.getpid() == process
        end()
        if is_here and FAULT_TOLERANT and not Ending.has_lost:
            MPI.Finalize()

    atexit.register(end_mpi)
    # For programs that end MPI themselves: MPI first deletes the attributes of this communicator.
    key = MPI.Comm.Create_keyval(delete_fn=lambda *_: end())
    MPI.COMM_SELF.Set_attr(key, None)


class _AtTheEnd(Monitor):
    """What a rank knows of the others after its program has ended: not which of them is late."""

    def __init__(self, rank: int) -> None:
        self.world_rank = rank

    def check(self, missing: Sequence[int]) -> None:
        pass

    def late(self, missing: Sequence[int]) -> Late:
        words = "one of them still runs its program, or cannot be reached"
        return Late([*missing], [words], known_as="the other ranks to end")

    def should_report(self, missing: Sequence[int], since: float) -> bool:
        return self.world_rank <= 1 and not FAULT_TOLERANT


class Ending:
    """The state of this process that matters for its end.

    Attributes:
        has_lost: whether it has continued without lost processes.
        cannot_continue: whether it tried to, and failed.
        is_shown: whether ``localsgd run`` shows the error that ends it.
        has_aborted: whether it has asked MPI to end the job; MPICH returns from that.
        process: its number, which forked copies do not have.
        hook: the previous exception hook, for these copies.
    """

    has_lost = cannot_continue = is_shown = has_aborted = False
    process, hook = os.getpid(), sys.__excepthook__


def vanish() -> NoReturn:
    """Ends this process so that the others can continue.

    If it exited without ending MPI, they would not be told, and wait for it forever.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("a process cannot continue after killing itself")


_EXITS = Feature(
    "MPI: ending the job when a rank fails",
    lost="a rank that fails would leave the others waiting",
    is_required=True,
    overrides={"sys": ["excepthook"]},
)
_OTHER_HOOKS = Feature(
    "MPI: ending the job after the program's own excepthook",
    lost="a rank that fails under another sys.excepthook may leave the others waiting",
    needs={"threading": ["_register_atexit"]},
)
_RUNNER = Feature(
    "MPI: ending the job under python -m mpi4py",
    lost="a rank that raises SystemExit under python -m mpi4py may leave the others waiting",
)


def end_the_job_on_errors() -> None:
    """Makes an uncaught error or an exit code on one rank end all ranks."""
    is_alone = MPI.COMM_WORLD.Get_size() == 1 and not RESPAWN
    if is_alone or sys.excepthook is _report_and_abort:
        return
    _EXITS.use()
    EXIT_CODES.use()
    _RUNNER.use()
    Ending.process, Ending.hook = os.getpid(), sys.excepthook
    sys.excepthook = _report_and_abort
    if _OTHER_HOOKS.use():
        # Unlike atexit, this runs before Python waits for threads, which may wait for other ranks.
        threading._register_atexit(_abort_after_other_hook)  # type: ignore[attr-defined]


@_RUNNER.patch("mpi4py.MPI", "_set_abort_status")
def _note_abort(original: Function, status: int) -> None:
    """mpi4py aborts only after all exit functions, so ours must not wait for the other ranks."""
    original(status)
    Exit.code = status


def _report_and_abort(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    # After the end of MPI, no rank waits for this one.
    if os.getpid() != Ending.process or MPI.Is_finalized():
        Ending.hook(kind, error, trace)
        return
    _abort(error, traceback.format_exception(kind, error, trace))
    # MPICH returns from an abort, and a hook around this one would then show the error again.
    os._exit(1)


def _abort_after_other_hook() -> None:
    """Ends the job if an error has ended the program, and a hook has replaced ours."""
    error, trace = getattr(sys, "last_value", None), getattr(sys, "last_traceback", None)
    # pytest and interactive shells also set these, for errors that they have caught.
    is_uncaught = trace is not None and trace.tb_frame.f_back is None and not hasattr(sys, "ps1")
    is_running = os.getpid() == Ending.process and not (MPI.Is_finalized() or Ending.has_aborted)
    if error is not None and is_uncaught and is_running:
        # That hook has probably shown the frames, but it may also have written to a file.
        _abort(error, traceback.format_exception_only(error))


def _show(text: str) -> None:
    """Writes to the launcher's standard error, and to ``sys.stderr`` if that leads elsewhere.

    A hook that calls ours may collect ``sys.stderr`` to print it later, as that of
    torch.distributed does, but the job ends before.
    """
    with suppress(AttributeError, OSError, ValueError):
        wait_until_read(sys.stdout)
    is_redirected = True
    with suppress(AttributeError, OSError, ValueError):
        sys.stderr.flush()
        is_redirected = sys.stderr.fileno() != 2
    with suppress(AttributeError, OSError, ValueError):
        if is_redirected:
            sys.stderr.write(text)
    if not Ending.is_shown:
        with suppress(OSError), open(2, "w", errors="backslashreplace", closefd=False) as stream:
            # In one call, so that the output of other ranks does not mix with it.
            stream.write(text)
            wait_until_read(stream)


def _abort(error: BaseException, lines: list[str]) -> None:
    who = "a worker started later" if WAITING else f"rank {MPI.COMM_WORLD.Get_rank()}"
    _show(f"{who} raised:\n{''.join(lines)}\n")
    # Other ranks that notice the failure first can then report its reason.
    fail_all(error)
    for waiting in WAITING:
        waiting.end()
    _fail(1)


def _fail(code: int) -> None:
    """Ends the job, or only this process if the others can continue without it."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    if FAULT_TOLERANT and not Ending.cannot_continue:
        vanish()
    Ending.has_aborted = True
    MPI.COMM_WORLD.Abort(code)
