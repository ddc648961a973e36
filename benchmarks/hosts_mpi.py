"""Between hosts: how long does a round take, relative to ``MPI_Allreduce`` and scaling?"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from statistics import median
from typing import Any

import numpy as np

import localsgd
from benchmarks import peers
from benchmarks.jobs import pythons, run_on_hosts, script
from benchmarks.measure import in_turn_on_all_ranks
from benchmarks.report import Report, shown

# The lengths of each model's arrays.
MODELS = {
    "2,400 values": [2400],
    "102,400": [102_400],
    "1,024,000": [1_024_000],
    "1,024,000 in 40 arrays": [25_600] * 40,
}
LAYOUTS = {
    **{f"{hosts}x1": [1] * hosts for hosts in (2, 4, 8, 16, 32, 64)},
    "4x4": [4] * 4,
    "3+2+1": [3, 2, 1],
}
RATES_GBIT = (None, 10.0)
# With more ranks the cores are the limit, so these get only the link without one, and fewer rounds.
_MOST_RANKS = 16


def _times(lengths: list[int], rounds: int) -> tuple[float, float]:
    """The median seconds of a round by hand, and of one of localsgd."""
    comm = localsgd.world()
    random = np.random.default_rng(comm.rank)
    arrays = [random.normal(size=length) for length in lengths]
    averager = localsgd.ModelAverager(localsgd.every(1))
    ways = {
        "ours": lambda: averager.average_parameters(arrays),
        "each": peers.mpi_mean_of_each(arrays),
    }
    if len(arrays) > 1:
        ways["packed"] = peers.mpi_packed_mean(arrays)
    calls = max(1, min(100, 2_000_000 // sum(lengths)) * 2 // comm.size)
    times = in_turn_on_all_ranks(ways, rounds, calls=calls)
    ours = median(times.pop("ours"))
    return min(map(median, times.values())), ours


def worker(options: Mapping[str, Any]) -> list[tuple[float, float]] | None:
    times = [_times(lengths, options["rounds"]) for lengths in MODELS.values()]
    return times if localsgd.world().rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("hosts_mpi", f"{__doc__} Cells have MPI's time, and in parentheses the ratio.")
    report.columns = ["MPI", "link", "hosts x ranks", *MODELS]
    for library, rate, (name, ranks) in product(pythons(), RATES_GBIT, LAYOUTS.items()):
        is_crowded = sum(ranks) > _MOST_RANKS
        if is_crowded and rate is not None:
            continue
        options = {"rounds": -(-rounds // 2) if is_crowded else rounds}
        times = run_on_hosts("benchmarks.hosts_mpi", ranks, rate, options, library)
        link = "no limit" if rate is None else f"{rate:g} Gbit/s"
        cells = [f"{shown(by_hand)} ({ours / by_hand:.2f})" for by_hand, ours in times]
        report.rows.append([library, link, name, *cells])
    report.notes = [
        "An averager gets plain arrays of float64, and the hosts use TCP. For several arrays, MPI "
        "takes the faster of one call per array and one packed buffer.",
        "All ranks share the cores, so with more than two the times are mostly processor time.",
    ]
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=15)
