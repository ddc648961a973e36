"""The timed trainings of a task, and the speedups that follow from them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from benchmarks.links import sides
from benchmarks.links.curve import Curve, schedule
from benchmarks.links.runs import Results, Run
from benchmarks.links.sides import SEEDS, TIMED_STEPS, Side, Training
from benchmarks.links.task import Task
from benchmarks.links.tuning import Tuning

# One machine's schedules, in the task's samples. Each pair runs at once, at another time.
_PAIRS_OF_LENGTHS = ((0.3, 0.5), (0.7, 0.85), (1.0, 1.3))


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
        # Each seed has another order of the links, and of the rivals.
        for ratio in task.ratios[seed:] + task.ratios[:seed]:
            rivals = [wrap, *(winners[method][ratio] for method in sides.TUNED)]
            for side in rivals[seed:] + rivals[:seed]:
                of_seed.append([Training(task.name, side, task.steps, seed, ratio)])
        launches += _spread(
            [[schedule(task, single, seed, each) for each in pair] for pair in _PAIRS_OF_LENGTHS],
            among=of_seed,
        )

    for trainings in launches:
        results.runs(trainings)
    for ratio in task.ratios:
        results.runs([Training(task.name, ddp, TIMED_STEPS, SEEDS[0], ratio)])


def _spread(
    references: Sequence[list[Training]], *, among: Sequence[list[Training]]
) -> list[list[Training]]:
    """Puts each reference in the middle of an equal share of the other launches."""
    launches = list(among)
    for index, reference in enumerate(references):
        earlier = round((index + 0.5) * len(among) / len(references))
        launches.insert(earlier + index, reference)
    return launches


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
        curve = _curve({each: run for each, run in whole if each.side.method == sides.ONE_MACHINE})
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


def _curve(schedules: Mapping[Training, Run]) -> Curve:
    """All have the same kind of step, so they count with its mean time over all of them."""
    seconds = sum(run.seconds for run in schedules.values())
    step_s = seconds / sum(training.steps for training in schedules)
    return Curve((training.steps * step_s, run.loss) for training, run in schedules.items())
