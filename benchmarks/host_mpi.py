"""On one host: how long does a round take, compared with ``MPI_Allreduce`` and scaling?"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Any

import numpy as np

import localsgd
from benchmarks import peers
from benchmarks.jobs import pythons, run_here, script
from benchmarks.measure import in_turn_on_all_ranks
from benchmarks.report import OURS, Report
from localsgd.comm.contract import Array

COUNT = 25_600_000
ARRAYS = 100
# Into how many equal pieces MPI's buffer is cut; the fastest counts.
PIECES = (1, 5, 10, 25, 50, 100, 400, 1600)
ARENA = "arena"
PLAIN = "plain arrays"
LOOP = "MPI, one call per array"
BEST = "MPI, best piece size"


def _loop(arrays: Sequence[Array]) -> Callable[[], object]:
    means = [peers.mpi_mean(array) for array in arrays]
    return lambda: [mean() for mean in means]


def worker(options: Mapping[str, Any]) -> dict[str, list[float]] | None:
    if not options["numba"]:
        sys.modules["numba"] = None  # type: ignore[assignment]
    comm = localsgd.world()
    arrays = [np.ones(COUNT // ARRAYS, np.float32) for _ in range(ARRAYS)]
    arena = localsgd.Arena(arrays, grad=False)
    averager = localsgd.ModelAverager(localsgd.every(1))
    flat = np.ones(COUNT, np.float32)
    candidates = {str(count): _loop(np.split(flat, count)) for count in PIECES}
    candidates[LOOP] = _loop(arrays)
    trials = in_turn_on_all_ranks(candidates, 5)
    best = comm.collect(min(trials, key=lambda name: median(trials[name])))[0]
    ways = {
        ARENA: lambda: averager.average_parameters(arena),
        PLAIN: lambda: averager.average_parameters(arrays),
        LOOP: candidates[LOOP],
        BEST: candidates[best],
    }
    times = in_turn_on_all_ranks(ways, options["rounds"])
    return times if comm.rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("host_mpi", f"{__doc__} The model has {ARRAYS} arrays of 1 MB in float32.")
    report.notes.append(
        "For its best piece size, from 64 kB to the whole model, MPI gets one flat buffer. "
        "The rounds of localsgd also check for NaN."
    )
    for library in pythons():
        for ranks, has_numba in ((2, True), (4, True), (2, False)):
            setting = f"{library}, {ranks} ranks" + ("" if has_numba else ", without numba")
            options = {"rounds": rounds, "numba": has_numba}
            times = run_here("benchmarks.host_mpi", ranks, options, library)
            spreads = report.add_times(setting, times, baseline=PLAIN)
            report.want_faster(setting, {**spreads, OURS: spreads[PLAIN]}, LOOP, 1.3)
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=15)
