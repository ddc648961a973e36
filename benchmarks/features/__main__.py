"""How long does each feature take, relative to what a user would write instead?

    python -m benchmarks.features                      all rows; rewrites the table
    python -m benchmarks.features 'jax|Lion' --cpu     only prints these, in CPU time

A row's name is its job, feature and model. Models have float32 values: small 2,112 in 4 arrays,
deep 105,600 in 200, large 4.2 M in 32, and the transformer 3.4 M in 67. Two ranks run on one
machine; in the jobs `hosts` and `torch` they count as two hosts. Steps include their share of
a round every 8 steps. If a row has several baselines, the fastest counts.
"""

from __future__ import annotations

import argparse
import os
import statistics
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any

from benchmarks.features.rows import Result, measure_rows
from benchmarks.jobs import run_here, work_if_started
from benchmarks.readme import publish, show
from benchmarks.report import Goal, Report, shown

_MODULE = "benchmarks.features"
# The ranks of each job's hosts. Its rows are in the module ``of_<job>``.
_JOBS = {"optim": [1], "numpy": [2], "hosts": [1, 1], "torch": [1, 1], "jax": [2]}
_XLA_FLAGS = "--xla_cpu_multi_thread_eigen=false intra_op_parallelism_threads=1"
_WORST_ROWS = 10
# The highest ratio that a row should have.
_GOALS = {
    "jax, Optax, transformer": 1.0,
    "jax, Optax, large": 1.3,
    "jax, Optax, small": 1.4,
    "jax, TrainStep, transformer": 1.0,
    "jax, TrainStep, large": 1.3,
    "jax, TrainStep, small": 1.4,
    "numpy, synchronous step, small": 4,
    "torch, synchronous AutoSGD, deep": 1.2,
    "torch, local AutoSGD, deep": 1.2,
    "torch, watch on writes, large": 1.01,
    "hosts, RandomK, large": 1.7,
    "optim, Lion, large": 1.1,
    "numpy, saving a checkpoint, large": 1.5,
    "numpy, loading a checkpoint, large": 1.5,
    "torch, saving a checkpoint, large": 1.5,
    "torch, loading a checkpoint, large": 1.5,
}


def worker(options: Mapping[str, Any]) -> list[Result] | None:
    job = options["job"]
    os.environ["LOCALSGD_HOSTS"] = "+".join(map(str, _JOBS[job]))
    os.environ["XLA_FLAGS"] = _XLA_FLAGS
    # This sets MPI up, before the rows import it.
    rank = import_module("localsgd").world().rank
    import_module(f"{_MODULE}.of_{job}")
    results = measure_rows(job, options["pattern"], options["rounds"], is_cpu=options["cpu"])
    return None if rank else results


def report_of(results: Sequence[Result]) -> Report:
    question, _, note = str(__doc__).split("\n\n")
    report = Report("features", question, command="make bench-features")
    report.columns = ["row", "localsgd", "baseline", "its time", "ratio"]
    report.notes = [" ".join(note.split())]
    for result in sorted(results, key=lambda result: -result.ratio)[:_WORST_ROWS]:
        times = shown(result.seconds), result.baseline, shown(result.baseline_s)
        report.rows.append([result.name, *times, f"{result.ratio:.2f}"])
    for size in ("small", "deep", "large"):
        if ratios := [result.ratio for result in results if result.name.endswith(size)]:
            report.notes.append(
                f"The {len(ratios)} rows of the {size} model have ratios from {min(ratios):.2f} to "
                f"{max(ratios):.2f}, with a median of {statistics.median(ratios):.2f}."
            )
    for result in results:
        if wanted := _GOALS.get(result.name):
            report.goals.append(Goal("features", result.name, result.ratio, wanted, False, "times"))
    return report


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("pattern", nargs="?", default="", help="only print the rows that match")
    parser.add_argument("--jobs", nargs="+", choices=_JOBS, help="only print the rows of these")
    parser.add_argument("--cpu", action="store_true", help="CPU time, for a busy machine")
    parser.add_argument("--rounds", type=int, default=9, help="turns of each side of a row")
    options = parser.parse_args()
    results = []
    for job in options.jobs or _JOBS:
        for values in run_here(_MODULE, sum(_JOBS[job]), {**vars(options), "job": job}):
            result = Result(*values)
            print(f"{result.name}: {shown(result.seconds)}, {result.ratio:.2f}", flush=True)
            results.append(result)
    is_whole = not (options.pattern or options.jobs or options.cpu)
    (publish if is_whole else show)([report_of(results)])


if __name__ == "__main__":
    if not work_if_started(worker):
        main()
