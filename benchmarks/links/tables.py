"""The benchmark's tables, and its goals."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import fmean

from benchmarks.links import sides
from benchmarks.links.race import Outcome, Outcomes
from benchmarks.links.runs import Results
from benchmarks.links.task import FINE_TUNING, SCRATCH, Task
from benchmarks.links.tuning import Tuning
from benchmarks.report import Goal, Report

_COMMAND = "make bench-links"
_OVER_ONE_MACHINE = {SCRATCH.name: 1.6, FINE_TUNING.name: 1.5}
_DEFAULT_OVER_ONE_MACHINE = {4: 1.5, 16: 1.1, 64: 0.5}
_OVER_BASELINES = {
    SCRATCH.name: {4: 1.15, 16: 1.15, 64: 1.3},
    FINE_TUNING.name: {4: 1.0, 16: 1.0, 64: 1.15},
}


def speedups(races: Mapping[Task, Outcomes], results: Results) -> Report:
    question = (
        "The mean and the range of three seeds, or one seed for `wrap` with its default; `~` marks "
        "an extrapolated time."
    )
    report = Report("links", question, command=_COMMAND)
    links = [(task, ratio) for task in races for ratio in task.ratios]
    report.columns = ["task, ratio", *(f"{task.name}, {ratio}" for task, ratio in links)]
    report.rows.append(["Mbit/s", *(_rates(task, ratio, results) for task, ratio in links)])
    for method in (*sides.OURS, *sides.BASELINES):
        report.rows.append([method, *(_cell(races[task][ratio, method]) for task, ratio in links)])
    for task, ratio in links:
        if task.name in _OVER_ONE_MACHINE:
            report.goals += _goals(task, ratio, races[task])
    return report


def sizes(races: Mapping[Task, Outcomes], results: Results) -> Report:
    question = "Half of the batch is compared with the whole one, on one machine."
    report = Report("links_sizes", question, command=_COMMAND)
    report.columns = [
        "task",
        "step without communication",
        "half batch: step time",
        "half batch: steps to the loss",
    ]
    report.columns += ["DDP", "its speedup, unthrottled", "one machine"]
    for task, table in races.items():
        tuning = Tuning(task, results)
        half = next(side for side in tuning.single_machines() if 2 * side.batch == task.batch)
        bare_s = results.bare_s(task)
        report.rows.append(
            [
                task.name,
                f"{1000 * bare_s:.0f} ms",
                f"{100 * bare_s / results.step_times(task)[task.batch]:.0f} %",
                f"{200 / tuning.efficiency(half):.0f} %",
                _variants(table[0, sides.DDP]),
                _cell(table[0, sides.DDP]),
                _variants(table[0, sides.ONE_MACHINE]),
            ]
        )
    return report


def variants(races: Mapping[Task, Outcomes]) -> Report:
    question = "What `wrap` chose and the best variant of each baseline, with its passes per step."
    report = Report("links_variants", question, command=_COMMAND)
    methods = (*sides.OURS, *sides.TUNED)
    report.columns = ["task, ratio", *methods]
    for task, table in races.items():
        for ratio in task.ratios:
            row = [f"{task.name}, {ratio}"]
            for method in methods:
                passes = fmean(outcome.passes for outcome in table[ratio, method])
                row.append(f"{_variants(table[ratio, method])}: {passes / task.steps:.2f}")
            report.rows.append(row)
    return report


def _goals(task: Task, ratio: int, table: Outcomes) -> list[Goal]:
    ours = _mean(table[ratio, sides.LOCAL_STEPS])
    default = _mean(table[ratio, sides.WRAP])
    best = max(_mean(table[ratio, method]) for method in sides.BASELINES)
    over_baselines = _OVER_BASELINES[task.name][ratio]
    where = f"{task.name}, {ratio}"
    return [
        Goal("over one machine", where, ours, _OVER_ONE_MACHINE[task.name], True, "times"),
        Goal("over baselines", where, ours / best, over_baselines, True, "times"),
        Goal(
            "without local steps", where, default, _DEFAULT_OVER_ONE_MACHINE[ratio], True, "times"
        ),
    ]


def _rates(task: Task, ratio: int, results: Results) -> str:
    """Each run has its own, which follows the machine's speed."""
    rates = [
        run.rate_mbit
        for training, run in results.stored.items()
        if (training.task, training.ratio) == (task.name, ratio)
    ]
    return f"{min(rates):.3g} - {max(rates):.3g}"


def _mean(of_seeds: Sequence[Outcome]) -> float:
    return fmean(outcome.speedup for outcome in of_seeds)


def _cell(of_seeds: Sequence[Outcome]) -> str:
    mark = "~" if any(outcome.is_estimate for outcome in of_seeds) else ""
    speedups = [outcome.speedup for outcome in of_seeds]
    spread = f" [{min(speedups):.2f} - {max(speedups):.2f}]" if len(speedups) > 1 else ""
    return f"{mark}{_mean(of_seeds):.2f}{spread}"


def _variants(of_seeds: Sequence[Outcome]) -> str:
    counts = Counter(outcome.variant for outcome in of_seeds)
    return ", or ".join(variant for variant, _ in counts.most_common())
