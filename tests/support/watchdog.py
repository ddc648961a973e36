"""Ends what hangs: a test, after every rank has said where it stands, and programs that it runs."""

from __future__ import annotations

import faulthandler
import os
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

# How long a test may take, a program that it starts, and a wait in it: safety nets, which nothing
# comes near on a machine that does much else, too.
TEST_S, JOB_S, WAIT_S = 400.0, 300.0, 100.0
# How long the other ranks of an MPI job have to say theirs: the launcher ends them with the first.
_PAUSE_S = 3.0


@contextmanager
def watched(name: str, seconds: float, errors: int) -> Iterator[None]:
    """Says after ``seconds`` where every thread stands, and ends the process a little later.

    Args:
        name: what is watched.
        errors: the descriptor of what people read, not of what a test's output goes to.
    """
    teller = threading.Timer(seconds, _end, [name, seconds, errors])
    teller.daemon = True
    teller.start()
    # Only if no thread gets to run any more: it reads the stacks of those that do, and crashes.
    faulthandler.dump_traceback_later(seconds + 3 * _PAUSE_S, exit=True, file=errors)
    try:
        yield
    finally:
        teller.cancel()
        faulthandler.cancel_dump_traceback_later()


def _end(name: str, seconds: float, errors: int) -> None:
    """Ends the process; its last words are what hung, and where, a line for each thread."""
    try:
        frames, lines = sys._current_frames(), [f"{name} was not over after {seconds:.0f} s:"]
        for thread in threading.enumerate():
            inmost = traceback.extract_stack(frames.get(thread.ident or 0))[-12:]
            at = (f"{Path(its.filename).name}:{its.lineno} {its.name}" for its in inmost[::-1])
            lines.append(f"  {thread.name}: {', from '.join(at)}")
        os.write(errors, "\n".join([*lines, ""]).encode())
        threading.Event().wait(_PAUSE_S)
    finally:
        os._exit(1)


def run_program(command: Sequence[object], **options: Any) -> subprocess.CompletedProcess[Any]:
    """A program that has ended, however it did, with what it said as text.

    Args:
        options: as for ``subprocess.run``.
    """
    return subprocess.run(
        list(map(str, command)),
        check=False,
        **{"capture_output": True, "text": True, "timeout": JOB_S, **options},
    )
