"""Starts processes that join a running job on their own, without mpirun.

An environment variable tells them what to join. If a worker has started such a process, it ends
when the workers for which it was started have ended.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from types import TracebackType

from ..communicator import Call, Json
from ..errors import RankFailure
from ..support.log import log
from .threads import SoloTransport

CALLED = "LOCALSGD_CALLED"
# How often a process checks whether it is still needed, and how long it may continue when it is
# not.
_LOOK_EVERY_S, _GRACE_S = 0.25, 5.0
# The working folder at the start, before the program may change it.
FOLDER = os.getcwd()
# What this process was told, with its process number, since forked copies must not use it.
_TOLD: list[tuple[int, Call]] = []


class CalledProcess(SoloTransport):
    """A process that joins a running job on its own.

    Attributes:
        called: what it was told.
    """

    def __init__(self, called: Call) -> None:
        super().__init__()
        self.called = called

    def call(self, facts: Json) -> Callable[[], bool]:
        return start_process(facts)


def alone() -> SoloTransport:
    """The transport of a process that no launcher has started as a rank."""
    text = os.environ.pop(CALLED, None)
    if text is not None:
        told = json.loads(text)
        call, starter = Call(told["facts"]), told["starter"]
        _TOLD[:] = [(os.getpid(), call)]
        sys.excepthook = _say_briefly
        if starter is not None:
            call.wanted = lambda: os.getppid() == starter
            threading.Thread(target=_watch, args=(call,), daemon=True).start()
    own = [call for process, call in _TOLD if process == os.getpid()]
    return CalledProcess(own[0]) if own else SoloTransport()


def told(facts: Json, starter: int | None = None) -> dict[str, str]:
    """The environment variable that tells a new process these facts, and who starts it."""
    return {CALLED: json.dumps({"facts": facts, "starter": starter})}


def start_process(facts: Json) -> Callable[[], bool]:
    """Starts this program again, with the same arguments and folder.

    Returns:
        A function that tells whether it is running.

    Raises:
        OSError: if it cannot be started.
    """
    process = subprocess.Popen(
        [sys.executable, *sys.orig_argv[1:]],
        cwd=FOLDER,
        env={**os.environ, **told(facts, os.getpid())},
        stdin=subprocess.DEVNULL,
        # A separate session, so that signals to this process and its children do not end the new
        # one.
        start_new_session=True,
    )
    return lambda: process.poll() is None


def _say_briefly(
    kind: type[BaseException], error: BaseException, trace: TracebackType | None
) -> None:
    """Prints no traceback if the others have ended, since that is no error of the program."""
    if isinstance(error, RankFailure):
        log.warning(f"a worker that joined later ends: {error}")
    else:
        sys.__excepthook__(kind, error, trace)


def _watch(call: Call) -> None:
    """Ends this process if it is no longer needed and does not end itself."""
    unwanted_s = 0.0
    while unwanted_s < _GRACE_S:
        time.sleep(_LOOK_EVERY_S)
        unwanted_s = 0.0 if call.wanted() else unwanted_s + _LOOK_EVERY_S
    sys.stdout.flush()
    sys.stderr.flush()
    os.kill(os.getpid(), signal.SIGKILL)
