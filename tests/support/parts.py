"""Runs the parts of a test run side by side, until they are done or the time is used.

Each part runs below a supervisor, which is this file as a program. The supervisor inherits the
part's orphans, so it can end all of its processes and count their CPU time. This needs Linux.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

PASSED, FAILED, CUT_OFF, NOT_RUN = "passed", "FAILED", "cut off", "not run"
# Tests often wait for processes, so a third job keeps two cores busy.
JOBS = 3
# How long processes get to tidy up before they are killed.
GRACE_S = 5
_SET_PARENT_DEATH_SIGNAL, _SET_CHILD_SUBREAPER = 1, 36
_NEW_MOUNTS = 0x20000
_RECURSIVELY_PRIVATE = 0x44000


@dataclass(eq=False)
class Part:
    """A shell command, and afterwards how it ended.

    Attributes:
        needs: parts that must have passed before.
        required: whether it runs to its end whatever the time, and starts before the others.
        jobs: how many of ``JOBS`` it takes.
        then: makes further parts from its output.
    """

    name: str
    command: str
    needs: Sequence[Part] = ()
    required: bool = False
    jobs: int = 1
    then: Callable[[str], list[Part]] | None = None
    outcome: str = NOT_RUN
    elapsed_s: float = 0
    cpu_s: float = 0

    def __str__(self):
        return f"{self.elapsed_s:5.0f} s {self.cpu_s:5.0f} s  {self.outcome:8}{self.name}"

    def log(self, folder):
        return folder / (re.sub(r"\W+", "-", self.name) + ".log")

    def is_blocked(self):
        return any(it.outcome == FAILED or it.is_blocked() for it in self.needs)


class _Running:
    def __init__(self, part, folder):
        self.part, self._log, self._start_s = part, part.log(folder), time.monotonic()
        self._when_cut = None
        with self._log.open("w") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            command = [sys.executable, __file__, part.command]
            self._process = subprocess.Popen(command, start_new_session=True, **streams)

    def output(self):
        return self._log.read_text(errors="replace")

    def cut_off(self):
        if self._when_cut is None:
            # A failure that ``pytest -v`` has already shown counts; one that we cause does not.
            has_failed = re.search(r"^\S+::.* (FAILED|ERROR) +\[", self.output(), re.MULTILINE)
            self._when_cut = FAILED if has_failed else CUT_OFF
            os.kill(self._process.pid, signal.SIGTERM)

    def has_ended(self):
        ended, status, usage = os.wait4(self._process.pid, os.WNOHANG)
        if ended:
            self._process.returncode = status
            self.part.outcome = self._when_cut or (FAILED if status else PASSED)
            self.part.elapsed_s = time.monotonic() - self._start_s
            self.part.cpu_s = usage.ru_utime + usage.ru_stime
        return bool(ended)


def run_parts(parts, folder, is_late, order=lambda part: 0):
    """Yields each part when it has ended, and adds those of ``then`` to ``parts``.

    Once ``is_late()``, only required parts continue.
    """
    running, started = [], set()
    try:
        while True:
            for job in [it for it in running if it.has_ended()]:
                running.remove(job)
                if job.part.then and job.part.outcome == PASSED:
                    parts += job.part.then(job.output())
                yield job.part
            waiting = [it for it in parts if it not in started and it.outcome == NOT_RUN]
            wanted = [it for it in waiting if it.required and not it.is_blocked()]
            if is_late():
                for job in running:
                    if not job.part.required:
                        job.cut_off()
            elif not wanted and not any(it.part.then for it in running):
                wanted = waiting
            ready = [it for it in wanted if all(need.outcome == PASSED for need in it.needs)]
            if ready and sum(it.part.jobs for it in running) < JOBS:
                started.add(part := min(ready, key=order))
                running.append(_Running(part, folder))
            elif running:
                time.sleep(0.1)
            else:
                return
    finally:
        for job in running:
            job.cut_off()
        while running := [it for it in running if not it.has_ended()]:
            time.sleep(0.1)


def _supervise(command):
    """Returns the command's exit code when none of its processes is left; SIGTERM interrupts it."""
    signals = []
    # With a handler here, the command does not inherit an ignored SIGINT.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda number, _: signals.append(number))
    prctl = ctypes.CDLL(None).prctl
    prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    prctl(_SET_PARENT_DEATH_SIGNAL, signal.SIGTERM, 0, 0, 0)
    _isolate_shared_memory()
    shell, end_s = subprocess.Popen(command, shell=True, start_new_session=True), None
    with suppress(ChildProcessError):
        while True:
            ended, status = os.waitpid(-1, os.WNOHANG)
            if ended == shell.pid and shell.returncode is None:
                shell.returncode = os.waitstatus_to_exitcode(status)
            if end_s is None and (signals or shell.returncode is not None):
                end_s = time.monotonic() + GRACE_S
                if shell.returncode is None:
                    os.killpg(shell.pid, signal.SIGINT)
            if end_s is not None and time.monotonic() > end_s:
                _kill_children()
            if not ended:
                time.sleep(0.02)
    return shell.returncode


def _isolate_shared_memory():
    """Gives this process and its children an empty /dev/shm, if it may mount one.

    A plain mpirun leaves segments there when it aborts. A test in another part would take them
    for a leak of its own job.
    """
    libc = ctypes.CDLL(None)
    if libc.unshare(_NEW_MOUNTS) != 0:
        return
    if libc.mount(None, b"/", None, _RECURSIVELY_PRIVATE, None) == 0:
        libc.mount(b"tmpfs", b"/dev/shm", b"tmpfs", 0, None)


def _kill_children():
    """Their own children then become ours."""
    for process in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):
            if b"\nPPid:\t%d\n" % os.getpid() in Path("/proc", process, "status").read_bytes():
                os.kill(int(process), signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(_supervise(sys.argv[1]))
