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

SMALLEST = "2,410 values in 4 arrays"
SMALL = "102,000 in 4"
LARGEST = "25 M in 100"
# The dtype and the shapes of each model.
MODELS: dict[str, tuple[str, list[tuple[int, ...]]]] = {
    SMALLEST: ("float64", [(64, 32), (32,), (32, 10), (10,)]),
    SMALL: ("float64", [(784, 128), (128,), (128, 10), (10,)]),
    "270,000 in 60": ("float64", [(32, 32, 3, 3), (32,)] * 30),
    "1.9 M in 6": ("float64", [(784, 1024), (1024,), (1024, 1024), (1024,), (1024, 10), (10,)]),
    "2.5 M in 10,000": ("float32", [(250,)] * 10_000),
    LARGEST: ("float32", [(256_000,)] * 100),
}
# Into how many equal pieces MPI's buffer is cut; the fastest counts.
PIECES = (1, 5, 10, 25, 50, 100, 400, 1600)
PLAIN = "plain arrays"
BY_HAND = "MPI by hand"
ARENA = "arena"
FLAT = "MPI, flat buffer"


def _fastest(ways: Sequence[Callable[[], object]], calls: int) -> Callable[[], object]:
    trials = in_turn_on_all_ranks({str(i): way for i, way in enumerate(ways)}, 5, calls=calls)
    return ways[int(min(trials, key=lambda name: median(trials[name])))]


def _times(model: str, rounds: int) -> Times:
    localsgd.world()
    dtype, shapes = MODELS[model]
    arrays = [np.ones(shape, dtype) for shape in shapes]
    arena = localsgd.Arena(arrays, grad=False)
    of_arrays = localsgd.ModelAverager(localsgd.every(1))
    of_arena = localsgd.ModelAverager(localsgd.every(1))
    flat = arena.flat.copy()
    calls = max(1, min(100, 20_000_000 // flat.nbytes))
    counts = [count for count in PIECES if count == 1 or flat.nbytes >= 64_000 * count]
    in_pieces = [peers.mpi_mean_of_each(np.array_split(flat, count)) for count in counts]
    ways = {
        BY_HAND: _fastest([peers.mpi_mean_of_each(arrays), peers.mpi_packed_mean(arrays)], calls),
        PLAIN: lambda: of_arrays.average_parameters(arrays),
        FLAT: _fastest(in_pieces, calls),
        ARENA: lambda: of_arena.average_parameters(arena),
    }
    return in_turn_on_all_ranks(ways, rounds, calls=calls)


def worker(options: Mapping[str, Any]) -> dict[str, Times] | None:
    if not options["kernels"]:
        native.kernels = None
    times = {model: _times(model, options["rounds"]) for model in options["models"]}
    return times if localsgd.world().rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("host_mpi", f"{__doc__} Unless a row says otherwise, there are 2 ranks.")
    report.notes = [
        "MPI by hand is the faster of one call per array and one packed buffer. The flat buffer "
        "needs no packing, like an arena, and is sent in pieces of the best size, from 64 kB.",
        "The rounds of localsgd also compare the ranks' calls, and check for NaN. The two largest "
        "models are float32, and the others float64.",
    ]
    jobs = (
        ("", 2, True, list(MODELS)),
        (", 8 ranks", 8, True, [SMALLEST, SMALL]),
        (", without kernels", 2, False, [SMALLEST, LARGEST]),
    )
    for library in pythons():
        for words, ranks, has_kernels, models in jobs:
            options = {"rounds": rounds, "kernels": has_kernels, "models": models}
            for model, times in run_here("benchmarks.host_mpi", ranks, options, library).items():
                setting = f"{library}, {model}{words}"
                spreads = report.add_times(setting, times, baseline=BY_HAND)
                if model == LARGEST and has_kernels:
                    report.want_faster(setting, {**spreads, OURS: spreads[PLAIN]}, BY_HAND, 1.3)
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=15)
