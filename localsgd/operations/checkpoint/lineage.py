"""Which run a checkpoint belongs to, and which checkpoints it continues.

Each job that starts or resumes a run begins a branch with a random name. The history of a
checkpoint lists the branches that led to it, each with its last step; the first names the run.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property
from uuid import uuid4

type History = Mapping[str, int]

# A checkpoint of a release without histories is a branch whose name begins like this.
UNKNOWN = "unknown-"


@dataclass(frozen=True)
class Lineage:
    """The place of a checkpoint among others.

    Attributes:
        history: the last step of each branch that led to it; its own branch comes last.
        superseded: the last step of each branch that was on the disks when its run saved.
    """

    history: History
    superseded: History = field(default_factory=dict)

    @property
    def run(self) -> str:
        return next(iter(self.history))

    @cached_property
    def branch(self) -> str:
        return [*self.history][-1]

    @cached_property
    def step(self) -> int:
        return self.history[self.branch]

    @cached_property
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


class Cover(IntEnum):
    """What one disk knows of the newest checkpoint of another; the higher, the more certain."""

    NONE = 0
    # It knows only the one before, and the newest lacks files, so its job may have been killed.
    INTERRUPTED = 1
    # Its own newest checkpoint was saved later, by a job that could have resumed from that one.
    SUPERSEDES = 2
    # It has that one too, or continues it.
    CONTAINS = 3


@dataclass(frozen=True)
class Disk:
    """The checkpoints of one host.

    Attributes:
        lineages: theirs, the newest first.
        is_whole: whether each file of the newest is on some disk of the job.
    """

    lineages: Sequence[Lineage]
    is_whole: bool

    @property
    def head(self) -> Lineage:
        return self.lineages[0]

    def cover_of(self, other: Disk) -> Cover:
        if other.head.may_precede(self.head) or other.head in self.lineages:
            return Cover.CONTAINS
        if other.head.is_in(self.head.superseded):
            return Cover.SUPERSEDES
        previous = () if other.is_whole else other.lineages[1:2]
        if any(lineage.is_in(self.head.superseded) for lineage in previous):
            return Cover.INTERRUPTED
        return Cover.NONE

    def can_replace(self, other: Disk) -> bool:
        """Whether a job loses nothing of the other disk if it continues from this one."""
        return other.head.may_precede(self.head) or self.cover_of(other) > other.cover_of(self)
