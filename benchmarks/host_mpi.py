"""On one host: how long does a round take, compared with ``MPI_Allreduce`` and scaling?"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Any

import numpy as np

import localsgd
from benchmarks import peers
from benchmarks.jobs import pythons, run_here, script
from benchmarks.measure import Times, in_turn_on_all_ranks
from benchmarks.report import OURS, Report
from localsgd.comm import native
from localsgd.comm.contract import Array

LARGEST = "100 MB in 100 arrays"
# The dtype and the shapes of each model.
MODELS: dict[str, tuple[str, list[tuple[int, ...]]]] = {
    "10 kB in 4 arrays": ("float32", [(64, 32), (32,), (32, 10), (10,)]),
    "19 kB in 4 arrays": ("float64", [(64, 32), (32,), (32, 10), (10,)]),
    "810 kB in 4 arrays": ("float64", [(784, 128), (128,), (128, 10), (10,)]),
    "2.2 MB in 60 arrays": ("float64", [(32, 32, 3, 3), (32,)] * 30),
    "15 MB in 6 arrays": (
        "float64",
        [(784, 1024), (1024,), (1024, 1024), (1024,), (1024, 10), (10,)],
    ),
    LARGEST: ("float32", [(256_000,)] * 100),
}
# Into how many equal pieces MPI's buffer is cut; the fastest counts.
PIECES = (1, 5, 10, 25, 50, 100, 400, 1600)
ARENA = "arena"
PLAIN = "plain arrays"
LOOP = "MPI, one call per array"
BEST = "MPI, best piece size"


def _loop(arrays: Sequence[Array]) -> Callable[[], object]:
    means = [peers.mpi_mean(array) for array in arrays]
    return lambda: [mean() for mean in means]


def _times(model: str, rounds: int) -> Times:
    comm = localsgd.world()
    dtype, shapes = MODELS[model]
    arrays = [np.ones(shape, dtype) for shape in shapes]
    arena = localsgd.Arena(arrays, grad=False)
    averager = localsgd.ModelAverager(localsgd.every(1))
    flat = arena.flat.copy()
    calls = max(1, min(100, 20_000_000 // flat.nbytes))
    counts = [count for count in PIECES if count == 1 or flat.nbytes >= 64_000 * count]
    candidates = {str(count): _loop(np.array_split(flat, count)) for count in counts}
    candidates[LOOP] = _loop(arrays)
    trials = in_turn_on_all_ranks(candidates, 5, calls=calls)
    best = comm.collect(min(trials, key=lambda name: median(trials[name])))[0]
    ways = {
        ARENA: lambda: averager.average_parameters(arena),
        PLAIN: lambda: averager.average_parameters(arrays),
        LOOP: candidates[LOOP],
        BEST: candidates[best],
    }
    return in_turn_on_all_ranks(ways, rounds, calls=calls)


def worker(options: Mapping[str, Any]) -> dict[str, Times] | None:
    if not options["kernels"]:
        native.kernels = None
    times = {model: _times(model, options["rounds"]) for model in options["models"]}
    return times if localsgd.world().rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("host_mpi", f"{__doc__} Unless a row says otherwise, there are 2 ranks.")
    report.notes.append(
        "For its best piece size, from 64 kB to the whole model, MPI gets one flat buffer. "
        "The rounds of localsgd also compare the ranks' calls, and check for NaN."
    )
    report.notes.append("The smallest and the largest model are float32, and the others float64.")
    jobs = (
        ("", 2, True, list(MODELS)),
        (", 4 ranks", 4, True, [LARGEST]),
        (", without kernels", 2, False, [LARGEST]),
    )
    for library in pythons():
        for words, ranks, has_kernels, models in jobs:
            options = {"rounds": rounds, "kernels": has_kernels, "models": models}
            for model, times in run_here("benchmarks.host_mpi", ranks, options, library).items():
                setting = f"{library}, {model}{words}"
                spreads = report.add_times(setting, times, baseline=LOOP)
                if model == LARGEST:
                    report.want_faster(setting, {**spreads, OURS: spreads[PLAIN]}, LOOP, 1.3)
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=15)
