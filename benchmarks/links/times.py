"""Finds each side's time to DDP's loss, in bare steps, since the speed of a machine drifts.

``wrap`` trains on the job's link. The losses of the peers do not depend on the link, so they train
once without a slow one, and take a few steps on each link for their pace.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from statistics import fmean
from typing import NamedTuple

from benchmarks.links import sides
from benchmarks.links.runs import Job, Run
from benchmarks.links.sides import Side, Training
from benchmarks.links.task import Task

# It chooses the rate and the peers' variants, and is in no cell.
TUNING_SEED = 0
SEEDS = (1, 2, 3)
_DDP = Side(sides.DDP)
# These are taken to need just DDP's steps.
_EXACT = (_DDP, Side(sides.BFLOAT16), Side(sides.ALONE))
# A side that needs more than this multiple of DDP's steps is slower than one machine.
_MOST_STEPS = 2
_TRIAL_STEPS = 32


class Time(NamedTuple):
    """The steps until a side has the loss, and how long they take; lower bounds if it gave up."""

    steps: float
    bare_steps: float
    is_reached: bool
    variant: str


def _ddp_runs(job: Job, rate: float, seeds: Sequence[int] = (TUNING_SEED,)) -> list[Run]:
    return job.unslowed.runs([Training(_DDP, job.task.steps, rate, seed, 0.0) for seed in seeds])


@cache
def best_rate(task: Task) -> float:
    """One at which DDP ends lower than at half and at twice that rate."""
    rate = task.first_rate
    while True:
        rates = (rate, rate / 2, 2 * rate)
        best = min(rates, key=lambda each: _ddp_runs(Job(task), each)[0].losses[-1][1])
        if best == rate:
            return rate
        rate = best


def reference(job: Job) -> float:
    """The bare steps that DDP takes without a slow link."""
    seeds = SEEDS if job.hosts == 2 else SEEDS[:1]
    runs = _ddp_runs(job, best_rate(job.task), seeds)
    return fmean(sum(run.seconds) / job.bare_s(run) for run in runs)


def _to_target(
    job: Job, side: Side, seeds: Sequence[int], most_steps: int
) -> list[tuple[Run, float]]:
    """For each seed, a run and its target: the last loss of DDP with that seed."""
    rate = best_rate(job.task)
    targets = [run.losses[-1][1] for run in _ddp_runs(Job(job.task), rate, seeds)]
    trainings = [
        Training(side, most_steps, rate, *pair) for pair in zip(seeds, targets, strict=True)
    ]
    return [*zip(job.runs(trainings), targets, strict=True)]


def of_wrap(job: Job, seeds: Sequence[int] = SEEDS) -> list[Time]:
    """From the first step on, with all probes and trials."""
    times = []
    for run, target in _to_target(job, Side(sides.WRAP), seeds, _MOST_STEPS * job.task.steps):
        steps, is_reached = run.steps_to(target)
        times.append(Time(steps, run.time_s(steps) / job.bare_s(run), is_reached, run.choice))
    return times


def of_peer(job: Job, side: Side, seeds: Sequence[int] = SEEDS, most_steps: int = 0) -> list[Time]:
    counts: list[tuple[float, bool]] = [(job.task.steps, True)] * len(seeds)
    if side not in _EXACT:
        # PowerSGD is linear in the gradients, so its loss is the same on any number of hosts.
        hosts = {sides.ALONE: 1, sides.POWER_SGD: 2}.get(side.method, job.hosts)
        most_steps = most_steps or _MOST_STEPS * job.task.steps
        runs = _to_target(Job(job.task, hosts=hosts), side, seeds, most_steps)
        counts = [run.steps_to(target) for run, target in runs]
    return [
        Time(steps, _bare_steps(job, side, steps), is_reached, str(side))
        for steps, is_reached in counts
    ]


def best_variants(jobs: Sequence[Job], variants: Sequence[Side]) -> dict[Job, Side]:
    """By the tuning seed, for jobs that differ only in their link.

    A variant trains only as long as it can still win on some link, and not at all if it would have
    to need fewer steps than DDP for that.
    """
    steps = jobs[0].task.steps
    best: dict[Job, Side] = {}
    least = dict.fromkeys(jobs, math.inf)
    for side in variants:
        stride = max(_TRIAL_STEPS, side.period)
        hopeful = [
            count
            for count in range(steps, _MOST_STEPS * steps, stride)
            if any(_bare_steps(job, side, count) < least[job] for job in jobs)
        ]
        if not hopeful:
            continue
        for job in jobs:
            (time,) = of_peer(job, side, [TUNING_SEED], hopeful[-1] + stride)
            if time.bare_steps < least[job]:
                least[job] = time.bare_steps
                best[job] = side
    return best


def _bare_steps(job: Job, side: Side, steps: float) -> float:
    """How long so many steps of a peer take on the job's link."""
    if side.method == sides.ALONE:
        return steps if side.rows else steps * _pace_with_whole_batch(job)
    exact_steps = side.start - side.timed_as.start
    run = _timed(job)[side.timed_as]
    others = run.time_s(steps - exact_steps, _timing(job, side)[1]) / job.bare_s(run)
    return others + (_bare_steps(job, _DDP, exact_steps) if exact_steps else 0.0)


@cache
def _timed(job: Job) -> dict[Side, Run]:
    timed = [side.timed_as for variants in sides.PEERS.values() for side in variants]
    rate = best_rate(job.task)
    runs = job.runs([Training(side, sum(_timing(job, side)), rate) for side in timed])
    return dict(zip(timed, runs, strict=True))


def _timing(job: Job, side: Side) -> tuple[int, int]:
    """The first steps, and the usual ones that follow them. Where the link decides, few will do."""
    if side.period > 1:
        # The first round of a short period would count too often.
        first = side.period if side.period < _TRIAL_STEPS else 0
        return first, max(side.period, 32 if job.ratio < 16 else 0)
    if side.method == sides.POWER_SGD:
        return sides.EARLIEST_START + 1, 12
    return (2, 16 // job.ratio) if job.ratio < 16 else (1, 1)


def _pace_with_whole_batch(job: Job) -> float:
    """That of one machine, which takes turns with the whole batch and with a host's part."""
    task = job.task
    both = Side(sides.ALONE), Side(sides.ALONE, rows=task.batch // job.hosts)
    # Jobs do not share these runs, since only neighbors in time can be compared.
    seeds = [10 * job.hosts + turn for turn in range(3)]
    trainings = [Training(side, 10, task.first_rate, seed) for seed in seeds for side in both]
    paces = [run.pace_s(8) for run in Job(task, hosts=1).runs(trainings)]
    return sum(paces[::2]) / sum(paces[1::2])
