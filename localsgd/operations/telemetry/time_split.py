"""Splits the time of a run into computing, averaging gradients, rounds, saving and the rest."""

from __future__ import annotations

import statistics
from dataclasses import astuple, dataclass
from itertools import pairwise

from localsgd.operations.telemetry.lines import Mark, Run


@dataclass(frozen=True)
class TimeSplit:
    """Seconds, as means over the ranks.

    Attributes:
        computing_s: the number of steps times the median step, without the other parts.
        rest_s: whatever made steps take longer than that, such as evaluations and the start.
    """

    computing_s: float
    gradients_s: float
    rounds_s: float
    saving_s: float
    rest_s: float


def time_split(run: Run) -> TimeSplit:
    totals = [0.0] * 5
    for (job, _), marks in run.marks_by_rank().items():
        ranks = len(run.jobs[job].totals)
        for index, seconds in enumerate(astuple(_split_of(marks))):
            totals[index] += seconds / ranks
    return TimeSplit(*totals)


def step_time_s(run: Run) -> float:
    """The computing time of a step; 0 if there was none."""
    steps = sum(job.last_step - job.first_step for job in run.jobs)
    return time_split(run).computing_s / steps if steps else 0.0


def _split_of(marks: list[Mark]) -> TimeSplit:
    """That of one rank in one job."""
    intervals = [
        (later.step - earlier.step, max(0.0, later.other_s - earlier.other_s))
        for earlier, later in pairwise(marks)
        if later.step > earlier.step
    ]
    step_times = [seconds / steps for steps, seconds in intervals]
    typical_s = statistics.median(step_times) if step_times else 0.0
    computing_s = sum(min(seconds, steps * typical_s) for steps, seconds in intervals)
    first, last = marks[0], marks[-1]
    rest_s = max(0.0, last.other_s - first.other_s - computing_s)
    return TimeSplit(computing_s, last.gradients_s, last.rounds_s, last.saving_s, rest_s)
