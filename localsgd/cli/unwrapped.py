"""Says so if ``localsgd wrap`` does not reach the Python that trains.

A script may replace ``PYTHONPATH``, and ``python -I`` ignores it. None of our code runs in such a
process, and the command has replaced ours. So a separate process looks at the command's
descendants now and then, until the command ends. Only Linux supports this.
"""

from __future__ import annotations

import os
import re
import select
import time
from contextlib import suppress
from pathlib import Path

from localsgd.cli.messages import say
from localsgd.cli.processes import descendants, open_pidfd

# The pauses between looks grow, since a job usually starts soon.
_FIRST_PAUSE_S, _GROWTH, _LONGEST_PAUSE_S = 0.25, 1.1, 30.0
# A command that ends sooner was no job.
_SHORTEST_JOB_S = 10.0
# These pass the variables on to processes that are not their descendants.
_LAUNCHERS = {"srun", "sbatch", "salloc", "mpirun", "mpiexec", "mpiexec.hydra", "prterun"}


def watch_for_unwrapped(marker: Path) -> None:
    """Starts watching this process and its descendants; wrapped ones have mapped ``marker``."""
    command = os.getpid()
    with suppress(OSError):
        ended = open_pidfd(command)
        if child := os.fork():
            os.waitpid(child, 0)
            return
        try:
            # The command must not get a child that it has not started, or share signals with it.
            os.setsid()
            if not os.fork():
                os.dup2(ended, 0)
                os.close(1)
                os.closerange(3, 1 << 16)
                _watch(command, 0, str(marker))
        finally:
            os._exit(0)


def _watch(command: int, ended: int, marker: str) -> None:
    """Returns after a message, or when the descriptor ``ended`` becomes readable."""
    pause_s, begin_s, has_job = _FIRST_PAUSE_S, time.monotonic(), False
    while not select.select([ended], [], [], pause_s)[0]:
        pause_s = min(_GROWTH * pause_s, _LONGEST_PAUSE_S)
        for process in (command, *descendants(command)):
            maps = _read(process, "maps")
            has_job |= marker in maps or _read(process, "comm").strip() in _LAUNCHERS
            if exported := _incomplete_export(process):
                say(
                    f"the tasks of Slurm are not wrapped, since --export={exported} drops our "
                    "variables: begin that list with ALL, or put `localsgd wrap` after srun"
                )
                return
            # The mappings of a process that has just imported torch may have been read in part.
            if _is_unwrapped(maps, marker) and _is_unwrapped(_read(process, "maps"), marker):
                words = " ".join(_read(process, "cmdline").split("\0")).strip()[:100]
                say(
                    f"process {process} ({words}) is not wrapped, since it has lost PYTHONPATH: "
                    'add to that variable, as in PYTHONPATH="$PYTHONPATH:src", and do not start '
                    "Python with -I, -E or -S"
                )
                return
    if not has_job and time.monotonic() - begin_s > _SHORTEST_JOB_S:
        say(
            "nothing was wrapped, since no process below the command has imported torch. If it "
            "starts its job by ssh or in a container, put `localsgd wrap` before the command there"
        )


def _incomplete_export(process: int) -> str:
    """The list of variables that a command of Slurm passes on, if ours are not among them."""
    if _read(process, "comm").strip() not in ("srun", "sbatch"):
        return ""
    lists = re.findall(r"\bSLURM_EXPORT_ENV=([^\0]+)", _read(process, "environ"))
    lists += re.findall(r"\0--export[=\0]([^\0]+)", _read(process, "cmdline"))[:1]
    names = {*lists[-1].upper().split(",")} if lists else {"ALL"}
    return "" if "ALL" in names or {"PYTHONPATH", "LOCALSGD_WRAP"} <= names else lists[-1]


def _is_unwrapped(maps: str, marker: str) -> bool:
    # The stack comes last, so the list is complete.
    return "libtorch_python" in maps and "[stack]" in maps and marker not in maps


def _read(process: int, name: str) -> str:
    with suppress(OSError):
        return Path(f"/proc/{process}/{name}").read_text(errors="replace")
    return ""
