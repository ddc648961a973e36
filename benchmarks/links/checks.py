"""Checks that passes are a steady and fair unit of time. Needs root and an idle machine."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from benchmarks.links import sides
from benchmarks.links.runs import PUBLISHED, Results, Run
from benchmarks.links.sides import SEEDS, Side, Training
from benchmarks.links.task import SCRATCH, TASKS, Task
from benchmarks.links.tuning import Tuning
from benchmarks.readme import show
from benchmarks.report import Goal, Report

_RATIO = 16
_TOLERANCE_PERCENT = 3
# The busy loop of a step, relative to a step without communication.
_BUSY_SHARE = 0.3
# Each method has at least two rounds in these steps.
_PURITY_STEPS = 64


def repetitions(training: Training, runs: Sequence[Run]) -> Report:
    """Compares runs of the same training."""
    report = Report("repetitions", f"Repetitions of {training.side.method}.")
    report.columns = ["seconds", "a pass on each host", "passes per step"]
    for run in runs:
        hosts = ", ".join(f"{1000 * pass_s:.1f} ms" for pass_s in run.pass_s)
        report.rows.append([f"{run.seconds:.1f}", hosts, f"{run.passes / training.steps:.3f}"])
    passes = [run.passes for run in runs]
    report.goals.append(_within_tolerance(report, training.task, max(passes) / min(passes)))
    return report


def busy_loop(training: Training, busy: Run, plain: Sequence[Run]) -> Report:
    """Compares a run that has a busy loop with the plain runs plus the time of that loop."""
    question = f"A gradient hook computes for {1000 * training.busy_s:.0f} ms in each step."
    report = Report("busy loop", question)
    plain_step = fmean(run.passes for run in plain) / training.steps
    expected_step = plain_step + training.busy_s / max(busy.pass_s)
    busy_step = busy.passes / training.steps
    report.columns = ["passes per step without it", "with it, expected", "with it, measured"]
    report.rows.append([f"{step:.3f}" for step in (plain_step, expected_step, busy_step)])
    report.goals.append(_within_tolerance(report, training.task, busy_step / expected_step))
    return report


def purity(task: Task, results: Results) -> Report:
    """Checks that no method's own work falls into its passes."""
    question = "Each method's passes, relative to alternating ones of a bare copy of the model."
    report = Report("purity", question)
    report.columns = ["method", "variant", "on each host"]
    tuning = Tuning(task, results)
    lr = tuning.whole_batch.lr
    # The fastest link has the most traffic per second.
    ratio = min(task.ratios)
    candidates = [
        Side(sides.ONE_MACHINE, lr, task.batch // 2),
        Side(sides.LOCAL_STEPS, lr),
        # The auto-tuner may not try quantized gradients, whose hook does the most work.
        Side(sides.WRAP, lr, bits=4),
        *(tuning.baseline(method)[ratio] for method in sides.TUNED),
        Side(sides.DDP, lr),
    ]
    for candidate in candidates:
        side = candidate._replace(period=min(candidate.period, _PURITY_STEPS // 2))
        training = Training(task.name, side, _PURITY_STEPS, SEEDS[0], ratio, has_bare_copy=True)
        (run,) = results.measure([training])
        hosts = ", ".join(f"{quotient:.3f}" for quotient in run.over_bare)
        report.rows.append([side.method, str(side), hosts])
        report.goals.append(
            _within_tolerance(report, f"{side.method}, {side}", fmean(run.over_bare))
        )
    return report


def _within_tolerance(report: Report, setting: str, quotient: float) -> Goal:
    return Goal(report.name, setting, 100 * abs(quotient - 1), _TOLERANCE_PERCENT, False, "% apart")


def _repeat(task: Task, method: str, results: Results) -> list[Report]:
    period = task.steps if method == sides.POST_LOCAL else 0
    side = Side(method, Tuning(task, results).whole_batch.lr, period=period)
    plain = Training(task.name, side, task.steps, SEEDS[0], _RATIO)
    busy = plain._replace(busy_s=round(_BUSY_SHARE * results.bare_s(task), 3))
    # Each has its own launch, as in the race.
    runs = [results.measure([plain])[0] for _ in range(3)]
    return [repetitions(plain, runs), busy_loop(busy, results.measure([busy])[0], runs)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--task", choices=TASKS, default=SCRATCH.name)
    parser.add_argument(
        "--only", choices=("repetitions", "purity"), help="the repetitions include the busy loop"
    )
    parser.add_argument(
        "--method",
        choices=(sides.POST_LOCAL, *sides.OURS),
        default=sides.POST_LOCAL,
        help="the method to repeat; post-local SGD has one final average",
    )
    parser.add_argument(
        "--results", type=Path, default=PUBLISHED, help="the file with the tuning and the links"
    )
    given = parser.parse_args()
    task = TASKS[given.task]
    results = Results(given.results)
    reports = []
    if given.only != "purity":
        reports += _repeat(task, given.method, results)
    if given.only != "repetitions":
        reports.append(purity(task, results))
    show(reports)
    if not all(goal.kept for report in reports for goal in report.goals):
        sys.exit(1)


if __name__ == "__main__":
    main()
