"""Which run a checkpoint belongs to, and which checkpoints it continues.

Each job that starts or resumes a run begins a branch with a random name. The history of a
checkpoint lists the branches that led to it, each with its last step; the first names the run.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias
from uuid import uuid4

History: TypeAlias = Mapping[str, int]

# A checkpoint of a release without histories is a branch whose name begins like this.
UNKNOWN = "unknown-"


@dataclass(frozen=True)
class Lineage:
    """The place of a checkpoint among others.

    Attributes:
        history: the last step of each branch that led to it; its own branch comes last.
        superseded: the last step of each branch that was on the disks when its run saved.
        is_spread: whether its files are on several disks.
    """

    history: History
    superseded: History = field(default_factory=dict)
    is_spread: bool = False

    @property
    def run(self) -> str:
        return next(iter(self.history))

    @property
    def branch(self) -> str:
        return [*self.history][-1]

    @property
    def step(self) -> int:
        return self.history[self.branch]

    @property
    def is_known(self) -> bool:
        return not self.branch.startswith(UNKNOWN)

    def is_in(self, history: History) -> bool:
        return self.step <= history.get(self.branch, -1)

    def may_precede(self, other: Lineage) -> bool:
        """Whether the other is this checkpoint or continues it, or neither can tell."""
        if not self.is_known and other.run.startswith(UNKNOWN):
            return self.step <= other.history[other.run]
        return self.is_in(other.history)


def branched(history: History, step: int) -> History:
    """The history of a job that continues after a step."""
    return {**{name: min(last, step) for name, last in history.items()}, uuid4().hex[:12]: step}


def advanced(history: History, step: int) -> History:
    """The history of a job's next checkpoint; a job may also go back without loading."""
    if not history or step < Lineage(history).step:
        history = branched(history, step - 1)
    return {**history, Lineage(history).branch: step}


def merged(histories: Iterable[History]) -> History:
    """The last step of each branch in any of the histories."""
    return dict(sorted(entry for history in histories for entry in history.items()))


def is_outdated(disk: Sequence[Lineage], other: Sequence[Lineage]) -> bool:
    """Whether the other disk has all progress that counts; both list their newest first."""
    own, theirs = disk[0], other[0]
    if own.may_precede(theirs) or own in other:
        return True
    # The user has renamed a checkpoint back that was set aside.
    if theirs in disk:
        return False
    # A job that is killed while it saves may leave its last checkpoint on only some disks.
    return any(it.is_in(theirs.superseded) for it in disk[: 1 + own.is_spread])


@dataclass
class Progress:
    """The history that a training has saved or loaded last; empty before."""

    history: History = field(default_factory=dict)


_PROGRESS: dict[tuple[object, ...], Progress] = {}


def progress_of(folder: Path, parts: Iterable[object]) -> Progress:
    """That of these objects in a folder, since a program may make a ``Checkpoints`` per save."""
    values = [it for part in parts for it in (part.values() if isinstance(part, dict) else [part])]
    # Numbers and lists have no weak references.
    objects = [it for it in values if type(it).__weakrefoffset__]
    key = folder, *map(id, objects)
    for value in () if key in _PROGRESS else objects:
        weakref.finalize(value, _PROGRESS.pop, key, None)
    return _PROGRESS.setdefault(key, Progress()) if objects else Progress()
