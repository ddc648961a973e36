"""Enumerates sequences of jobs, each killed at every point, for ranks that have their own disks.

A job runs once while each disk is recorded: before every rename, before a file is opened for
writing, and at every collective. Between two collectives the disks change independently, so a kill
can leave any combination of their states. Each combination is checked, and the next jobs start from
it. Audit hooks cannot be removed, so use this only in a process that ends afterwards.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from functools import wraps
from itertools import product
from pathlib import Path
from typing import Any

# The content of each file by its relative path; None for a folder.
State = dict[str, bytes | None]


@dataclass
class _Recording:
    disk: Path
    # The states between each two collectives.
    periods: list[list[State]] = field(default_factory=lambda: [[]])

    def note(self) -> State:
        self.periods[-1].append(state := state_of(self.disk))
        return state


_RECORDINGS: dict[int, _Recording] = {}


def install(communicator: type) -> None:
    """Lets this process record its disks; call it once, with the class of its communicators."""

    def before_change(event: str, details: tuple[Any, ...]) -> None:
        if event == "os.rename" or (event == "open" and details[2] & (os.O_WRONLY | os.O_RDWR)):
            path = os.path.abspath(str(details[event == "os.rename"]))
            for recording in [*_RECORDINGS.values()]:
                if path.startswith(f"{recording.disk}/") and ".lock" not in path:
                    recording.note()

    def noting(collective: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(collective)
        def call(comm: Any, *arguments: Any, **options: Any) -> Any:
            if comm.size > 1 and (recording := _RECORDINGS.get(comm.rank)):
                recording.periods.append([recording.note()])
            return collective(comm, *arguments, **options)

        return call

    sys.addaudithook(before_change)
    for name in ("collect", "barrier"):
        setattr(communicator, name, noting(getattr(communicator, name)))


def state_of(disk: Path) -> State:
    state: State = {}
    for parent, folders, files in os.walk(disk):
        prefix = f"{parent}/"[len(str(disk)) + 1 :]
        state |= dict.fromkeys(prefix + name for name in folders)
        for name in files:
            if not name.startswith((".lock", ".probe")):
                with open(f"{parent}/{name}", "rb") as file:
                    state[prefix + name] = file.read()
    return state


def restore(disk: Path, state: State) -> None:
    """Keeps the folder itself, as a disk does."""
    for path in disk.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    for name, content in sorted(state.items()):
        (disk / name).mkdir() if content is None else (disk / name).write_bytes(content)


@dataclass
class Sequences:
    """All ranks make one, and call ``explore``.

    Attributes:
        run: runs a job, given what the disks resumed before it; returns what it has saved.
        check: resumes, given that and what the job saves; returns what it has resumed.
        essence: the part of a state that resuming can depend on. Other differences are skipped.
        count: the number of sequences that were checked.
    """

    comm: Any
    disk: Path
    jobs: Iterable[Any]
    run: Callable[[Any, Any], Any]
    check: Callable[[Any, Any, bool], Any]
    essence: Callable[[State], Hashable]
    count: int = 0

    def explore(self, resumed: Any, depth: int, told: str = "") -> int:
        """Checks all sequences of up to ``depth`` jobs from the present state. Collective."""
        start = state_of(self.disk)
        for job in self.jobs:
            restore(self.disk, start)
            saved, states = self._kills_of(job, resumed)
            for state in states:
                restore(self.disk, state)
                sequence = f"{told}{job} left {sorted(it for it in state if state[it] is None)}; "
                try:
                    now = self.check(resumed, saved, state is states[-1])
                except Exception as error:
                    raise AssertionError(f"rank {self.comm.rank}: {sequence}") from error
                self.count += 1
                if depth > 1:
                    restore(self.disk, state)
                    self.explore(now, depth - 1, sequence)
        return self.count

    def _kills_of(self, job: Any, resumed: Any) -> tuple[Any, list[State]]:
        """What a job saves, and this disk's part of each outcome; the last is without a kill."""
        recording = _RECORDINGS[self.comm.rank] = _Recording(self.disk)
        recording.note()
        try:
            saved = self.run(job, resumed)
        finally:
            del _RECORDINGS[self.comm.rank]
        recording.note()
        numbers: dict[Hashable, int] = {}
        states: dict[int, State] = {}
        periods = []
        for period in recording.periods:
            periods.append([numbers.setdefault(self.essence(it), len(numbers)) for it in period])
            states |= dict(zip(periods[-1], period, strict=True))
        by_rank = self.comm.collect(periods)
        end = tuple(periods[-1][-1] for periods in by_rank)
        kills = {kill for period in zip(*by_rank, strict=True) for kill in product(*period)}
        outcomes = [*sorted(kills - {end, (0,) * len(by_rank)}), end]
        return saved, [dict(states[outcome[self.comm.rank]]) for outcome in outcomes]
