"""Between two hosts: how long does a round of separate arrays take, relative to MPI by hand?"""

from __future__ import annotations

import tracemalloc
from collections.abc import Mapping, Sequence
from itertools import product
from statistics import median
from typing import Any, NamedTuple

import numpy as np

import localsgd
from benchmarks import peers
from benchmarks.jobs import pythons, run_on_hosts, script
from benchmarks.measure import in_turn_on_all_ranks
from benchmarks.report import Goal, Report, shown


class Model(NamedTuple):
    """The lengths of its arrays, and the highest ratio that it should have with Open MPI."""

    lengths: Sequence[int]
    goal: float | None = None

    def __str__(self) -> str:
        return f"{4 * sum(self.lengths) / 1e6:.0f} MB in {len(self.lengths):,}"


def _transformer(layers: int, width: int, tokens: int) -> list[int]:
    matrices = [3 * width * width, width * width, 4 * width * width, 4 * width * width]
    vectors = [3 * width, 4 * width, *[width] * 6]
    return [tokens * width, *(matrices + vectors) * layers]


MODELS = [
    Model([51_200] * 40, goal=1.05),
    Model([262_144, 512] * 16, goal=1.15),
    Model([1 << 20] * 24, goal=1.1),
    # No constant of the library was chosen with these.
    Model([150_001, 77] * 5),
    Model([3_000] * 1_000),
    Model([int(40 * 1.12**index) for index in range(100)]),
    Model(_transformer(layers=6, width=384, tokens=8_000)),
]
RATES_GBIT = (None, 10.0)


def _result(lengths: Sequence[int], rounds: int) -> tuple[float, float, int]:
    """The median seconds of a round by hand and of one of localsgd, and the latter's memory."""
    # A new group has no buffers yet.
    comm = localsgd.world().split(0)
    random = np.random.default_rng(comm.rank)
    arrays = [random.random(length, np.float32) for length in lengths]
    averager = localsgd.ModelAverager(localsgd.every(1), comm)
    tracemalloc.start()
    for _ in range(5):
        averager.average_parameters(arrays)
    # The averager reserves a flat copy of the model, which a plain mean never touches.
    peak_bytes = tracemalloc.get_traced_memory()[1] - 4 * sum(lengths)
    tracemalloc.stop()
    ways = {
        "ours": lambda: averager.average_parameters(arrays),
        "each": peers.mpi_mean_of_each(arrays),
        "packed": peers.mpi_packed_mean(arrays),
    }
    times = in_turn_on_all_ranks(ways, rounds)
    comm.close()
    ours = median(times.pop("ours"))
    return min(map(median, times.values())), ours, peak_bytes


def worker(options: Mapping[str, Any]) -> list[tuple[float, float, int]] | None:
    results = [_result(model.lengths, options["rounds"]) for model in MODELS]
    return results if localsgd.world().rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report(
        "hosts_lists", f"{__doc__} Cells have MPI's time, and in parentheses the ratio."
    )
    report.columns = ["float32 arrays"]
    report.rows = [[str(model)] for model in MODELS]
    most_bytes = 0
    for library, rate in product(pythons(), RATES_GBIT):
        link = "no limit" if rate is None else f"{rate:g} Gbit/s"
        report.columns.append(f"{library}, {link}")
        results = run_on_hosts("benchmarks.hosts_lists", (1, 1), rate, {"rounds": rounds}, library)
        for model, row, (by_hand, ours, nbytes) in zip(MODELS, report.rows, results, strict=True):
            row.append(f"{shown(by_hand)} ({ours / by_hand:.2f})")
            most_bytes = max(most_bytes, nbytes)
            if model.goal is not None and library == "openmpi":
                setting = f"{model}, {link}"
                report.goals.append(
                    Goal("lists", setting, ours / by_hand, model.goal, False, "times")
                )
    report.notes = [
        "MPI takes the faster of one call per array and one packed buffer. The hosts use TCP.",
        f"localsgd's buffers took at most {most_bytes / 1e6:.0f} MB, without MPI's own.",
    ]
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=21)
