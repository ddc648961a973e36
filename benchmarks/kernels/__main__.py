"""How much faster are the kernels than numpy?

    python -m benchmarks.kernels [PATTERN]

A process with the kernels and one without run every case, in alternating pairs on one core. The
ratios are medians of CPU time, for 2^23 values in memory, and except for rounds also for 2^17 in
the cache.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import numpy as np

from benchmarks.jobs import ROOT
from benchmarks.kernels.cases import CASES
from benchmarks.readme import publish, show
from benchmarks.report import Goal, Report


class Side:
    """A process that times the cases with or without the kernels."""

    def __init__(self, **variables: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, Path(__file__).with_name("cases.py")],
            env={**os.environ, **variables, "PYTHONPATH": str(ROOT), "LOCALSGD_THREADS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def seconds(self, case: str) -> float:
        assert self.process.stdin and self.process.stdout
        print(case, file=self.process.stdin, flush=True)
        return float(self.process.stdout.readline())


def compare(ours: Side, theirs: Side, case: str, pairs: int) -> tuple[float, float]:
    """Our nanoseconds per value, and our time relative to theirs."""
    times = np.array([[ours.seconds(case), theirs.seconds(case)] for _ in range(1 + pairs)])[1:]
    count = int(case.split()[-2])
    return 1e9 * float(np.median(times[:, 0])) / count, float(np.median(times[:, 0] / times[:, 1]))


def report_of(results: dict[str, tuple[float, float]]) -> Report:
    report = Report("kernels", "How long do the kernels take, relative to numpy?")
    report.notes = [" ".join(str(__doc__).split("\n\n")[2].split())]
    report.columns = ["kernel", "cases", "ns per value", "median ratio", "highest ratio"]
    rows = defaultdict(list)
    for case, result in results.items():
        rows[case.partition(":")[0]].append(result)
    for row, pairs in rows.items():
        times, ratios = np.transpose(pairs)
        cells = f"{times.min():.2f} to {times.max():.2f}", f"{np.median(ratios):.2f}"
        report.rows.append([row, str(len(pairs)), *cells, f"{ratios.max():.2f}"])
    worst = max(results, key=lambda case: results[case][1])
    report.goals.append(Goal("kernels", worst, results[worst][1], 1.0, False, "times numpy's"))
    return report


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("pattern", nargs="?", help="only print the cases that match")
    parser.add_argument("--pairs", type=int, default=2)
    options = parser.parse_args()
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [max(cores)])
    results = {}
    ours = Side()
    theirs = Side(LOCALSGD_KERNELS="0")
    with ours.process, theirs.process:
        for case in filter(re.compile(options.pattern or "").search, CASES):
            results[case] = time_ns, ratio = compare(ours, theirs, case, options.pairs)
            print(f"{case}: {time_ns:.2f} ns, {ratio:.2f} of numpy's", flush=True)
    os.sched_setaffinity(0, cores)
    (show if options.pattern else publish)([report_of(results)])


if __name__ == "__main__":
    main()
