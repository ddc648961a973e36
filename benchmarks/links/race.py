"""The timed trainings of a task, and the speedups that follow from them."""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from benchmarks.links import sides
from benchmarks.links.curve import Curve, schedule
from benchmarks.links.runs import Results
from benchmarks.links.sides import SEEDS, TIMED_STEPS, Side, Training
from benchmarks.links.task import Task
from benchmarks.links.tuning import Tuning

# Of one machine's schedules, in the task's samples.
_LENGTHS = (0.3, 0.5, 0.7, 0.85, 1.0, 1.3)


class Outcome(NamedTuple):
    """That of one seed.

    Attributes:
        speedup: one machine's time to the same loss, divided by ``passes``.
        passes: the time of the run, in passes of one of two hosts.
        is_estimate: whether either of these times is extrapolated.
    """

    speedup: float
    passes: float
    is_estimate: bool
    variant: str


# By ratio and method.
type Outcomes = dict[tuple[int, str], list[Outcome]]


def race(task: Task, results: Results, only_ratio: int | None = None) -> None:
    """Runs what the results lack, for one or all ratios. The machine must be idle otherwise."""
    ratios = task.ratios if only_ratio is None else (only_ratio,)
    tuning = Tuning(task, results)
    winners = {method: tuning.baseline(method) for method in sides.TUNED}
    single = tuning.one_machine()
    ddp = Side(sides.DDP, tuning.whole_batch.lr)

    results.relative_pass(task, single.batch)
    for seed in SEEDS:
        results.runs([schedule(task, single, seed, length) for length in _LENGTHS])
        results.runs([schedule(task, ddp, seed)])
        # Without local steps, runs mostly wait for the link, and take as long as all others.
        methods = sides.OURS if seed == SEEDS[0] else [sides.LOCAL_STEPS]
        ours = [Side(method, ddp.lr) for method in methods]
        for ratio in ratios:
            for side in (*ours, *(winners[method][ratio] for method in sides.TUNED)):
                results.runs([Training(task.name, side, task.steps, seed, ratio)])
    for ratio in ratios:
        results.runs([Training(task.name, ddp, TIMED_STEPS, SEEDS[0], ratio)])


def finished_ratios(task: Task, results: Results) -> tuple[int, ...]:
    """Those whose race the results have; DDP is timed last."""
    timed = [each for each in results.stored if each.task == task.name and _is_slow_ddp(each)]
    return tuple(sorted(training.ratio for training in timed))


def _is_slow_ddp(training: Training) -> bool:
    return training.side.method == sides.DDP and training.steps == TIMED_STEPS


def outcomes(task: Task, results: Results) -> Outcomes:
    """Those of a finished race; the ratio 0 has DDP on an unthrottled link, and one machine."""
    runs = {each: run for each, run in results.stored.items() if each.task == task.name}
    slow_ddp = {
        training.ratio: run.passes + (task.steps - TIMED_STEPS) * run.step_s / max(run.pass_s)
        for training, run in runs.items()
        if _is_slow_ddp(training)
    }
    table: Outcomes = defaultdict(list)
    for seed in SEEDS:
        whole = {each: run for each, run in runs.items() if each.seed == seed and run.loss}
        curve = Curve(
            (_host_passes(task, training, results), run.loss)
            for training, run in whole.items()
            if training.side.method == sides.ONE_MACHINE
        )
        for training, run in whole.items():
            passes = _host_passes(task, training, results)
            method = training.side.method
            single = curve.cost_of(run.loss)
            variant = run.choice or str(training.side)
            table[training.ratio, method].append(
                Outcome(single / passes, passes, not curve.covers(run.loss), variant)
            )
            if method == sides.DDP:
                for ratio, slow in slow_ddp.items():
                    table[ratio, method].append(Outcome(single / slow, slow, True, variant))
    return dict(table)


def _host_passes(task: Task, training: Training, results: Results) -> float:
    """The time of a stored run, in passes with the batch of one of two hosts."""
    batch = training.side.batch or task.batch // 2
    return results.stored[training].passes * results.relative_pass(task, batch)
