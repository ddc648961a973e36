"""Between regions: how long does a round take, and what do TCP's settings change?"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import numpy as np

import localsgd
from benchmarks.between_hosts import LINK, RATE_GBIT, link_limit_s
from benchmarks.jobs import run_on_hosts, script
from benchmarks.report import Goal, Report
from localsgd.comm.transports import CONNECTIONS, FOR_DISTANT_LINKS, WITHOUT_ROOT
from testbed import NotAvailable

COUNT, PINGS_MS = 8_000_000, (60, 200)
DEFAULTS, TUNED = "as installed", "with the kernel settings that `localsgd bench` prints"
WAYS: dict[str, dict[str, Any]] = {
    DEFAULTS: {},
    f"without root: `{CONNECTIONS}={WITHOUT_ROOT}`": {"env": {CONNECTIONS: str(WITHOUT_ROOT)}},
    TUNED: {"kernel": FOR_DISTANT_LINKS},
}
MOST, ROUNDS = 1.5, 3
# Training between two rounds, after which TCP may start slowly again.
PAUSE_S, WARM_UPS = 0.6, 2


def worker(options: Mapping[str, Any]) -> list[float] | None:
    comm = localsgd.world()
    arena = localsgd.Arena({"w": np.ones(COUNT, np.float32)}, comm)
    averager = localsgd.ModelAverager(localsgd.every(1), comm)
    seconds = []
    for _ in range(WARM_UPS + options["rounds"]):
        # The hosts share a clock, so they can start together without a message.
        start = max(comm.collect(time.monotonic())) + PAUSE_S
        time.sleep(max(0.0, start - time.monotonic()))
        averager.average_parameters(arena)
        seconds.append(time.monotonic() - start)
    slowest = [max(times) for times in zip(*comm.collect(seconds[WARM_UPS:]), strict=True)]
    return slowest if comm.rank == 0 else None


def measure(rounds: int) -> Report:
    setting = f"{4 * COUNT / 1e6:g} MB, two hosts, {RATE_GBIT:g} Gbit/s, Open MPI."
    report = Report("hosts_distant", f"{__doc__} {setting}")
    report.notes.append("The link's limit is one latency plus the bytes divided by the bandwidth.")
    for ping_ms in PINGS_MS:
        place, unit = f"RTT {ping_ms} ms", "times the link's limit with the settings"
        try:
            times = {
                name: run_on_hosts(
                    "benchmarks.hosts_distant",
                    (1, 1),
                    RATE_GBIT,
                    {"rounds": rounds},
                    delay_s=ping_ms / 4e3,
                    **way,
                )
                for name, way in WAYS.items()
            }
        except NotAvailable as reason:
            report.goals.append(Goal("distant", place, None, MOST, False, unit, str(reason)))
            return report
        spreads = report.add_times(place, {**times, LINK: [link_limit_s(2, COUNT, ping_ms)]}, LINK)
        tuned, usual = (spreads[way].median / spreads[LINK].median for way in (TUNED, DEFAULTS))
        place += f"; {usual:.2f} without them"
        report.goals.append(Goal("distant", place, tuned, MOST, False, unit))
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=ROUNDS)
