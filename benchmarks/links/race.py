"""The timed trainings of a task, and the speedups that follow from them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from benchmarks.links import sides
from benchmarks.links.curve import LENGTHS, Curve, schedule
from benchmarks.links.runs import Results, Run
from benchmarks.links.sides import SEEDS, TIMED_STEPS, TUNING_SEED, Side, Training
from benchmarks.links.task import Task
from benchmarks.links.tuning import Tuning


class Outcome(NamedTuple):
    """That of one seed.

    Attributes:
        speedup: one machine's time to the same loss, divided by ``seconds``.
        is_estimate: whether either of these times is extrapolated.
    """

    speedup: float
    seconds: float
    is_estimate: bool
    variant: str


# By ratio and method.
Outcomes: TypeAlias = dict[tuple[int, str], list[Outcome]]


def race(task: Task, results: Results) -> None:
    """Runs what the results lack. The machine must be idle otherwise."""
    tuning = Tuning(task, results)
    winners = {method: tuning.baseline(method) for method in sides.TUNED}
    single = tuning.one_machine()
    ddp = Side(sides.DDP, tuning.whole_batch.lr)
    wrap = Side(sides.WRAP, ddp.lr)

    launches = []
    for seed in SEEDS:
        of_seed = [[schedule(task, ddp, seed)]]
        for ratio in task.ratios:
            rivals = [wrap, *(winners[method][ratio] for method in sides.TUNED)]
            # Each seed has another order.
            for side in rivals[seed:] + rivals[:seed]:
                of_seed.append([Training(task.name, side, task.steps, seed, ratio)])
        references = [schedule(task, single, seed, length) for length in LENGTHS]
        of_seed.insert(len(of_seed) // 2, references)
        launches += of_seed

    if any(first.side == wrap and first not in results.stored for first, *_ in launches):
        # It leaves the compiled kernels on disk.
        results.measure([Training(task.name, wrap, task.steps, TUNING_SEED, task.ratios[0])])
    for trainings in launches:
        results.runs(trainings)
    for ratio in task.ratios:
        results.runs([Training(task.name, ddp, TIMED_STEPS, SEEDS[0], ratio)])


def outcomes(task: Task, stored: Mapping[Training, Run]) -> Outcomes:
    """Those of a finished race; the ratio 0 has DDP on an unthrottled link, and one machine."""
    runs = {training: run for training, run in stored.items() if training.task == task.name}
    slow_ddp = {
        training.ratio: run.seconds + (task.steps - TIMED_STEPS) * run.step_s
        for training, run in runs.items()
        if training.side.method == sides.DDP and training.steps == TIMED_STEPS
    }
    table: Outcomes = defaultdict(list)
    for seed in SEEDS:
        whole = [(each, run) for each, run in runs.items() if each.seed == seed and run.loss]
        curve = Curve(
            (run.seconds, run.loss) for each, run in whole if each.side.method == sides.ONE_MACHINE
        )
        for training, run in whole:
            method = training.side.method
            single_s = curve.cost_of(run.loss)
            variant = run.choice or str(training.side)
            table[training.ratio, method].append(
                Outcome(single_s / run.seconds, run.seconds, not curve.covers(run.loss), variant)
            )
            if method == sides.DDP:
                for ratio, seconds in slow_ddp.items():
                    table[ratio, method].append(Outcome(single_s / seconds, seconds, True, variant))
    return dict(table)
