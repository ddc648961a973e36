"""Between hosts: how fast is an average compared with ``MPI_Allreduce`` and torch over gloo?"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

import localsgd
from benchmarks import peers
from benchmarks.between_hosts import COUNT, LAYOUTS, LINK, PIECES, RATE_GBIT, SETTING, link_limit_s
from benchmarks.jobs import pythons, run_on_hosts, script
from benchmarks.measure import in_turn_on_all_ranks
from benchmarks.report import OURS, Goal, Report
from localsgd.comm.support.units import size_in_words
from testbed import NotAvailable

MPI, GLOO = "MPI_Allreduce and scaling", "torch average_parameters, gloo"
MOST = 1.1
# Further numbers of values, for two hosts with one rank each.
COUNTS = (2_500, 250_000, 25_000_000)


def worker(options: Mapping[str, Any]) -> dict[str, list[float]] | None:
    comm = localsgd.world()
    count = options["count"]
    arena = localsgd.Arena(peers.tensors(count, PIECES), comm)
    ways: dict[str, Callable[[], object]] = {
        OURS: lambda: localsgd.average_parameters(arena),
        MPI: peers.mpi_mean(np.ones(count, np.float32)),
    }
    with_torch = peers.has_torch()
    if with_torch:
        peers.join_gloo()
        ways[GLOO] = peers.torch_mean(count, PIECES)
    times = in_turn_on_all_ranks(ways, options["rounds"], calls=max(1, 250_000 // count))
    if with_torch:
        peers.leave_gloo()
    return times if comm.rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("hosts_peers", f"{__doc__} {SETTING}")
    for library in pythons():
        jobs = [(layout, ranks, COUNT) for layout, ranks in LAYOUTS.items()]
        jobs += [("2x1", (1, 1), count) for count in COUNTS]
        for layout, ranks, count in jobs:
            setting = f"{library}, {layout}, {size_in_words(4 * count)}"
            options = {"rounds": rounds, "count": count}
            try:
                times = run_on_hosts("benchmarks.hosts_peers", ranks, RATE_GBIT, options, library)
            except NotAvailable as reason:
                report.goals.append(_goal(setting, None, str(reason)))
                return report
            # The most that anybody can be faster than a peer is the peer's ratio to this.
            spreads = report.add_times(setting, {**times, LINK: [link_limit_s(len(ranks), count)]})
            del spreads[LINK]
            ours = spreads.pop(OURS).median
            ratio = ours / min(spread.median for spread in spreads.values())
            report.goals.append(_goal(setting, ratio))
    return report


def _goal(setting: str, ratio: float | None, reason: str = "") -> Goal:
    return Goal("hosts-peers", setting, ratio, MOST, False, "times the faster peer", reason)


if __name__ == "__main__":
    script(measure, worker, rounds=11)
