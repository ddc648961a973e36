"""Keeps a job that has used gloo from aborting after its last line.

A thread of gloo frees the tensors of a collective after the program has got the result, and needs
the interpreter for that. If Python has begun to shut down by then, the process ends with
"terminate called without an active exception", and a successful job counts as failed. Trainers
and device meshes keep their groups, so ``destroy_process_group`` does not end these threads.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

_THREAD_NAME = "pt_gloo_runloop"
_PAUSE_S, _MOST_PAUSES = 0.005, 6000


def wait_for_gloo() -> None:
    """Returns when the threads of gloo are idle, or after half a minute."""
    idle = 0
    for _ in range(_MOST_PAUSES):
        states = _states()
        # A thread that waits for the interpreter also sleeps, but not during several pauses.
        idle = 0 if "R" in states else idle + 1
        if not states or idle == 3:
            return
        time.sleep(_PAUSE_S)


def _states() -> list[str]:
    """The scheduler's letter for each of these threads: "R" if it runs or waits for a core."""
    found = []
    for path in Path("/proc/self/task").glob("*/stat"):
        with suppress(OSError):
            _, is_gloo, rest = path.read_text(errors="replace").partition(f"({_THREAD_NAME}) ")
            if is_gloo:
                found.append(rest[0])
    return found
