"""The curve of each logged name in a run, and what the run has spent up to each of its points."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from statistics import fmean
from typing import NamedTuple

from localsgd.operations.telemetry.lines import RoundLine, Run, StepLine, Totals


class Moment(NamedTuple):
    """A place in a run; ``at_s`` is in seconds since 1970."""

    job: int
    step: int
    at_s: float


@dataclass(frozen=True, slots=True)
class Point:
    """The mean of a logged value over the ranks, with the mean costs of a worker until then.

    Attributes:
        value: NaN if any rank has logged NaN or infinity.
        rounds: those of all workers, including flushes.
        group_rounds: those of the smaller groups of a hierarchy, by their number of workers.
        nbytes: the bytes sent to other hosts; in a run on one host, those moved between workers.
        calls, waited_s: the number of collectives, and the waiting in them.
    """

    moment: Moment
    value: float
    rounds: int
    group_rounds: Mapping[int, int]
    nbytes: float
    seconds: float
    calls: float
    waited_s: float

    @property
    def step(self) -> int:
        return self.moment.step


@dataclass(frozen=True, slots=True)
class JointRound:
    """One round, with the line of each rank; ``moment`` is when the first of them continued."""

    moment: Moment
    lines: Sequence[RoundLine]


def curves_of(run: Run) -> dict[str, list[Point]]:
    """The points of each name under which the program has logged numbers; ``loss`` comes first.

    A job that resumes replaces what earlier ones have logged from its first step on. The steps that
    it repeats count as costs, unless it has started over.
    """
    by_name: dict[str, dict[int, dict[int, StepLine]]] = defaultdict(lambda: defaultdict(dict))
    for line in _current_steps(run):
        for name, value in line.values.items():
            if value is None or (isinstance(value, int | float) and not isinstance(value, bool)):
                by_name[name][line.step][line.rank] = line
    costs = _Costs(run)
    return {
        name: [costs.point(name, lines.values()) for _, lines in sorted(by_name[name].items())]
        for name in sorted(by_name, key=lambda name: name != "loss")
    }


def joint_rounds(run: Run) -> list[JointRound]:
    """The rounds that count as costs of the curves, in order."""
    first_job = _first_job(run)
    # One step may have several rounds, such as those of fragments.
    seen: Counter[tuple[object, ...]] = Counter()
    by_round = defaultdict(list)
    for line in run.rounds:
        if line.job >= first_job:
            key = (line.job, line.step, line.kind, line.workers)
            seen[line.rank, key] += 1
            by_round[key, seen[line.rank, key]].append(line)
    rounds = [
        JointRound(Moment(lines[0].job, lines[0].step, min(line.end_s for line in lines)), lines)
        for lines in by_round.values()
    ]
    return sorted(rounds, key=lambda joint: joint.moment)


def mean_of(values: Sequence[float]) -> float:
    """The mean; equal values keep their bits, so that they still reach an equal target."""
    if len(set(values)) == 1:
        return float(values[0])
    return math.fsum(value / len(values) for value in values)


def format_value(value: float) -> str:
    return "NaN" if math.isnan(value) else f"{value:.4g}"


def _current_steps(run: Run) -> list[StepLine]:
    """The logged steps that no later job has replaced."""
    begins = [math.inf] * (len(run.jobs) + 1)
    for line in run.steps:
        begins[line.job] = min(begins[line.job], line.step)
    ends = [*accumulate(reversed(begins), min)][::-1]
    return [line for line in run.steps if line.step < ends[line.job + 1]]


def _first_job(run: Run) -> int:
    """The last job that has started over."""
    first_logged = min((line.job for line in _current_steps(run)), default=0)
    # Jobs before it may have trained without logging.
    starts = [number for number in range(first_logged + 1) if run.jobs[number].first_step == 0]
    return max(starts, default=0)


class _Costs:
    """Looks up what a run has spent until a logged step."""

    def __init__(self, run: Run) -> None:
        self._jobs = run.jobs
        self._has_one_host = run.host_count == 1
        self._global_rounds: list[Moment] = []
        self._group_rounds: dict[int, list[Moment]] = defaultdict(list)
        for joint in joint_rounds(run):
            if joint.lines[0].is_global:
                self._global_rounds.append(joint.moment)
            else:
                self._group_rounds[joint.lines[0].workers].append(joint.moment)
        # For each job, the seconds and the totals of the jobs before it.
        self._earlier: dict[int, Sequence[float]] = {}
        spent = [0.0, *Totals()]
        for number in range(_first_job(run), len(run.jobs)):
            self._earlier[number] = spent
            job = run.jobs[number]
            spent = self._spent(number, job.end_s, job.totals.values())

    def point(self, name: str, lines: Collection[StepLine]) -> Point:
        """The point for the lines of the ranks at one step."""
        moment = max(Moment(line.job, line.step, line.at_s) for line in lines)
        values = [math.nan if line.values[name] is None else line.values[name] for line in lines]
        spent = self._spent(moment.job, moment.at_s, [line.totals for line in lines])
        seconds, sent, host_bytes, calls, waited_s = spent
        return Point(
            moment,
            mean_of(values),
            bisect_right(self._global_rounds, moment),
            {size: bisect_right(ends, moment) for size, ends in self._group_rounds.items()},
            host_bytes if self._has_one_host else sent,
            seconds,
            calls,
            waited_s,
        )

    def _spent(self, number: int, at_s: float, totals: Collection[Totals]) -> list[float]:
        """The seconds and the mean totals since the run began, given those within a job."""
        own = [at_s - self._jobs[number].begin_s, *map(fmean, zip(*totals, strict=True))]
        return [before + now for before, now in zip(self._earlier[number], own, strict=True)]
