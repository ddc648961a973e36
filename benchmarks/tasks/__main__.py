"""Prints what local steps cost, as efficiency: the share of the steps with which synchronous
training, its schedule shortened, reaches the same held-out loss. Means are geometric.

    tasks     all tasks with 2, 4 and 16 workers, at the bytes of 2 bits every 8, 32 and 128 steps
    programs  the fixed costs on a slow link, and a GAN in torch
    many      two tasks with 64 workers

This part only runs if you name it:

    tune      the best rate, beta2 and decay of synchronous training
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from benchmarks.jobs import ROOT
from benchmarks.tasks.suite import KEPT_ASIDE, TASKS
from benchmarks.tasks.tables import OF_TASKS, OTHERS, report, train


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=["tasks", "programs", "many"])
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS), metavar="NAME")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--results", type=Path, default=ROOT / "out/tasks.jsonl")
    given = parser.parse_args()
    if unknown := set(given.parts) - {*OF_TASKS, *OTHERS}:
        parser.error(f"parts must be of {', '.join(OF_TASKS | OTHERS)}, got {', '.join(unknown)}")
    os.environ.update(OMP_NUM_THREADS="1")
    os.environ["XLA_FLAGS"] = "--xla_cpu_multi_thread_eigen=false"
    # The tasks kept aside take longest, so they start first.
    names = sorted(given.tasks, key=lambda it: it not in KEPT_ASIDE)
    jobs = [([it for it in given.parts if it in OF_TASKS], name) for name in names]
    jobs += [([it], it) for it in given.parts if it in OTHERS]
    with ProcessPoolExecutor(given.processes, multiprocessing.get_context("spawn")) as pool:
        for future in [pool.submit(train, given, parts, name) for parts, name in jobs if parts]:
            future.result()
    report(given, given.parts, given.tasks)


if __name__ == "__main__":
    main()
