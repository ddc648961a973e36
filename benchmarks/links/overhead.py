"""Compares whole runs of ``wrap`` with post-local SGD with one final average. Needs root."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.links import sides
from benchmarks.links.runs import PUBLISHED, Results, Run
from benchmarks.links.sides import SEEDS, Side, Training
from benchmarks.links.task import FINE_TUNING, SCRATCH, Task
from benchmarks.links.tuning import Tuning
from benchmarks.readme import publish
from benchmarks.report import Goal, Report

# By task and ratio: the most passes that a step of wrap may take.
_GOALS = {(SCRATCH, 16): 1.20, (FINE_TUNING, 4): 1.22}


def overhead(results: Results) -> Report:
    """``results`` gives the learning rates and the links; the runs are always measured again."""
    question = (
        "A whole run's time per step, in [passes](README.md#counting-in-passes), for each of "
        "three seeds. Post-local SGD has one final average, the least that two hosts can "
        "communicate."
    )
    report = Report("links_overhead", question, command="make bench-overhead")
    report.columns = ["task, ratio", sides.POST_LOCAL, f"`{sides.LOCAL_STEPS}`"]
    for (task, ratio), wanted in _GOALS.items():
        lr = Tuning(task, results).whole_batch.lr
        averaged = _measure(task, Side(sides.POST_LOCAL, lr, period=task.steps), ratio, results)
        wrapped = _measure(task, Side(sides.LOCAL_STEPS, lr), ratio, results)
        passes = median(run.passes for run in wrapped) / task.steps
        where = f"{task.name}, {ratio}"
        report.rows.append([where, _cell(task, averaged), _cell(task, wrapped)])
        report.goals.append(Goal("overhead", where, passes, wanted, False, "passes per step"))
    return report


def _measure(task: Task, side: Side, ratio: int, results: Results) -> list[Run]:
    trainings = [Training(task.name, side, task.steps, seed, ratio) for seed in SEEDS]
    # Each has its own launch, as in the race, so that each pays for its start.
    return [results.measure([training])[0] for training in trainings]


def _cell(task: Task, runs: Sequence[Run]) -> str:
    return ", ".join(f"{run.passes / task.steps:.2f} ({run.seconds:.0f} s)" for run in runs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--results", type=Path, default=PUBLISHED, help="the file with the tuning and the links"
    )
    publish([overhead(Results(parser.parse_args().results))])


if __name__ == "__main__":
    main()
