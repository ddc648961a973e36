"""The lines of telemetry and the run that they describe, with all times on rank 0's clock.

A run that was resumed in the same folder consists of several jobs, which may have repeated steps.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

# What ``Telemetry.log`` writes itself; a program may replace ``step``.
OWN_FIELDS = {
    "kind",
    "at_s",
    "sent",
    "host_bytes",
    "waited_s",
    "comm_calls",
    "gradients_s",
    "saving_s",
}


class Totals(NamedTuple):
    """A rank's communication in one job: bytes between and within hosts, calls and waiting."""

    sent: int = 0
    host_bytes: int = 0
    calls: int = 0
    waited_s: float = 0.0


@dataclass(frozen=True, slots=True)
class RoundLine:
    """One rank's part in a round; times are in seconds since 1970 by rank 0's clock.

    Attributes:
        kind: "round" or "flush".
        begin_s, end_s: when training paused for the round, and when it continued.
        comm_s: how long the collectives took, including those in the background.
        waited_s: the part of ``comm_s`` in which the rank waited for others.
        sent, received: bytes between hosts.
        host_bytes: bytes read and written in the host's shared memory.
        distance2, cosine: the spread of the workers, if it was measured.
        job: the number of the job in the run.
        is_global: whether all workers took part, and not a smaller group of a hierarchy.
        calls: the number of collectives.
        delay: the local steps during which it ran in the background.
    """

    rank: int
    kind: str
    step: int
    workers: int
    begin_s: float
    end_s: float
    comm_s: float
    waited_s: float
    sent: int
    received: int
    host_bytes: int
    distance2: float | None = None
    cosine: float | None = None
    job: int = 0
    is_global: bool = True
    calls: int = 1
    delay: int = 0

    @property
    def paused_s(self) -> float:
        """How long training paused."""
        return self.end_s - self.begin_s

    @property
    def moving_s(self) -> float:
        """The part of ``comm_s`` in which the rank did not wait for others."""
        return max(0.0, self.comm_s - self.waited_s)

    @property
    def hidden_s(self) -> float:
        """The part of ``comm_s`` during which training continued."""
        return max(0.0, self.comm_s - self.paused_s)


@dataclass(frozen=True, slots=True)
class StepLine:
    """A logged step."""

    rank: int
    step: int
    at_s: float
    totals: Totals
    values: Mapping[str, Any]
    job: int
    mark: Mark = field(compare=False)


@dataclass(frozen=True, slots=True)
class SaveLine:
    """A pause of one rank for a checkpoint."""

    step: int
    begin_s: float


@dataclass(frozen=True, slots=True)
class Mark:
    """A moment of one rank, with the seconds that it has spent on each task in this job.

    Attributes:
        pause: the round or the save that ends at this moment, if any.
    """

    rank: int
    job: int
    step: int
    at_s: float
    gradients_s: float
    rounds_s: float
    saving_s: float
    pause: RoundLine | SaveLine | None = None

    @property
    def other_s(self) -> float:
        """The time on a clock that stands still during these tasks."""
        return self.at_s - self.gradients_s - self.rounds_s - self.saving_s


@dataclass(frozen=True, slots=True)
class MergeLine:
    """A merge of a fragment by its owner, ``rank``, which ended at ``at_s``.

    Attributes:
        round: the number of this merge of the fragment.
        took_s: how long it took.
        quorum_s, grace_s: the time from the first copy to the quorum, and the wait after it.
        weights: the weight of each copy, by rank.
        tokens: the tokens that each worker has seen since its last merge, by rank.
        left_out: the ranks whose copies were excluded.
        in_flush: whether the merge belongs to a flush, which waits for all workers.
    """

    rank: int
    fragment: int
    round: int
    at_s: float
    took_s: float
    quorum_s: float
    grace_s: float
    weights: Mapping[int, float]
    tokens: Mapping[int, int]
    left_out: Sequence[int]
    in_flush: bool


@dataclass(frozen=True, slots=True)
class TakeLine:
    """A worker applies a merge.

    Attributes:
        how: "merged" if the merge contains the worker's copy, "late", or "left out".
        copies: the number of copies in the merge.
        age: steps since the worker published its last copy.
        since: steps since it applied the previous merge.
    """

    rank: int
    fragment: int
    round: int
    step: int
    at_s: float
    how: str
    copies: int
    age: int
    since: int


@dataclass
class Job:
    """One start of a program.

    Attributes:
        size: the number of workers.
        first_step, last_step: the step at the beginning and at the end.
        total_steps: the step at which the program wants to end, if it has said so.
        warmup_steps: the number of first steps that are synchronous.
        has_outer_step, has_codec: whether the method has an outer optimizer, and compression.
        totals: by rank, for those that have written.
        begin_s, end_s: when the first rank began, and when the last step or round ended.
        endings: for each rank that has closed its telemetry, the name of its error, or "".
    """

    size: int
    first_step: int
    last_step: int
    total_steps: int | None
    warmup_steps: int
    has_outer_step: bool
    has_codec: bool
    totals: dict[int, Totals] = field(default_factory=dict)
    begin_s: float = math.inf
    end_s: float = 0.0
    endings: dict[int, str] = field(default_factory=dict)

    @property
    def seconds(self) -> float:
        return max(self.end_s - self.begin_s, 0.0)


@dataclass
class Run:
    """Everything that the ranks of one group have written.

    Attributes:
        name: the folder's name.
        hosts: for each rank the number and the name of its host.
        size: the number of workers.
        jobs: the starts of the program, in order.
        marks: the beginning and the end of each rank, its rounds, saves and logged steps.
    """

    name: str
    folder: Path
    size: int = 0
    averager: str = ""
    hosts: dict[int, tuple[int, str]] = field(default_factory=dict)
    rounds: list[RoundLine] = field(default_factory=list)
    steps: list[StepLine] = field(default_factory=list)
    merges: list[MergeLine] = field(default_factory=list)
    takes: list[TakeLine] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)
    jobs: list[Job] = field(default_factory=list)

    @property
    def begin_s(self) -> float:
        """When the first rank began, in seconds since 1970."""
        return min(job.begin_s for job in self.jobs)

    @property
    def host_count(self) -> int:
        return len({host for host, _ in self.hosts.values()})

    @property
    def sent(self) -> int:
        """The bytes between hosts, in all calls of all ranks."""
        return sum(totals.sent for totals in self._totals())

    @property
    def host_bytes(self) -> int:
        """The bytes within hosts, in all calls of all ranks."""
        return sum(totals.host_bytes for totals in self._totals())

    @property
    def waited_s(self) -> float:
        """How long ranks have waited for others, added up."""
        return sum(totals.waited_s for totals in self._totals())

    def marks_by_rank(self) -> dict[tuple[int, int], list[Mark]]:
        """The marks by job and rank, in the order of time."""
        by_rank = defaultdict(list)
        for mark in self.marks:
            by_rank[mark.job, mark.rank].append(mark)
        return {key: sorted(marks, key=attrgetter("at_s")) for key, marks in by_rank.items()}

    def _totals(self) -> Iterator[Totals]:
        return (totals for job in self.jobs for totals in job.totals.values())
