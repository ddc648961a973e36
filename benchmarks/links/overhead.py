"""Times whole runs of ``wrap`` against the same steps without communication. Needs root."""

from __future__ import annotations

from pathlib import Path
from statistics import median

from benchmarks.links import sides
from benchmarks.links.runs import Results
from benchmarks.links.sides import SEEDS, TUNING_SEED, Side, Training
from benchmarks.links.task import FINE_TUNING, FOLDER, SCRATCH, Task
from benchmarks.links.tuning import Tuning
from benchmarks.readme import publish
from benchmarks.report import Goal, Report

_RATIO = 16
_GOALS = {SCRATCH: 1.12, FINE_TUNING: 1.15}


def pairs(task: Task, results: Results) -> list[tuple[float, float]]:
    """The seconds without communication and with ``wrap``, for each seed."""
    lr = Tuning(task, results).whole_batch.lr
    wrapped = Training(task.name, Side(sides.WRAP, lr), task.steps, TUNING_SEED, _RATIO)
    half = Side(sides.ONE_MACHINE, lr, task.batch // 2)
    # Two trainings of one machine run at once, one on each host.
    bare = [Training(task.name, half, task.steps, seed) for seed in SEEDS[:2]]
    seconds = []
    for seed in SEEDS:
        bare_s = max(run.seconds for run in results.measure(bare))
        (run,) = results.measure([wrapped._replace(seed=seed)])
        seconds.append((bare_s, run.seconds))
    return seconds


def overhead(path: Path) -> Report:
    """``path`` has the results of the race, which give the learning rates and the links."""
    question = f"Three alternating pairs of runs, at a ratio of {_RATIO}."
    report = Report("links_overhead", question, command="make bench-overhead")
    report.columns = ["task", "without communication", "`wrap`", "`wrap`, relative to that"]
    for task, goal in _GOALS.items():
        seconds = pairs(task, Results(path))
        ratios = [wrapped_s / bare_s for bare_s, wrapped_s in seconds]
        cells = [", ".join(f"{each:.1f} s" for each in side) for side in zip(*seconds, strict=True)]
        report.rows.append([task.name, *cells, ", ".join(f"{ratio:.2f}" for ratio in ratios)])
        report.goals.append(Goal("overhead", task.name, median(ratios), goal, False, "times"))
    return report


if __name__ == "__main__":
    publish([overhead(FOLDER / "results.jsonl")])
