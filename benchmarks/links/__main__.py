"""Runs what the results lack, and rewrites the benchmark's tables. Needs root."""

from __future__ import annotations

import argparse
import math
from pathlib import Path

from benchmarks.links import sides, tables
from benchmarks.links.race import finished_ratios, outcomes, race
from benchmarks.links.runs import Results
from benchmarks.links.task import FOLDER, RATIOS, TASKS, Task
from benchmarks.links.tuning import Tuning
from benchmarks.readme import publish


def tune(task: Task, results: Results) -> None:
    tuning = Tuning(task, results)
    for side in tuning.single_machines():
        print(f"{task.name}: {side.method}, {side}: efficiency {tuning.efficiency(side):.2f}")
    for method in sides.TUNED:
        for ratio, side in tuning.baseline(method).items():
            print(
                f"{task.name}, {ratio}: {method}, {side}: efficiency {tuning.efficiency(side):.2f}"
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--task", choices=TASKS, help="run only this task")
    parser.add_argument("--ratio", type=int, choices=RATIOS, help="run only on this link")
    parser.add_argument(
        "--tune", action="store_true", help="only tune the baselines; the machine may be busy"
    )
    parser.add_argument(
        "--results", type=Path, default=FOLDER / "results.jsonl", help="the file to continue"
    )
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="start no training after so many minutes"
    )
    given = parser.parse_args()
    tasks = [TASKS[given.task]] if given.task else [*TASKS.values()]
    results = Results(given.results, limit_s=60 * given.minutes)
    for task in tasks:
        tune(task, results)
    if given.tune:
        return
    for task in tasks:
        if given.ratio in (None, *task.ratios):
            race(task, results, given.ratio)
    finished = [task._replace(ratios=finished_ratios(task, results)) for task in TASKS.values()]
    races = {task: outcomes(task, results) for task in finished if task.ratios}
    publish([tables.speedups(races, results), tables.sizes(races, results), tables.variants(races)])


if __name__ == "__main__":
    main()
