"""Compares the seconds that ``localsgd report --network`` predicts with those on a slow link.

    python -m benchmarks.prediction    # as root

Each training runs on one host, and then on testbed hosts with one worker each. Workers sleep
instead of computing, so that they can share two cores.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from localsgd import Arena, DiLoCo, LocalSGD, StreamingDiLoCo, Telemetry, optim, world
from localsgd.operations.telemetry import read_runs
from localsgd.operations.telemetry.curves import curves_of
from localsgd.simulate import Link
from localsgd.simulate.prediction import predicted_curves
from testbed import Hosts

STEPS = 64
STEP_S = 0.01
# Otherwise the testbed lets a whole round pass at once after a pause.
BURST_BYTES = 16 << 10

METHODS: Mapping[str, Callable[[Any], Any]] = {
    "period 1": lambda inner: LocalSGD(inner, 1),
    "period 8": lambda inner: LocalSGD(inner, 8),
    "warm-up": lambda inner: LocalSGD(inner, 8, warmup_steps=32),
    "DiLoCo": lambda inner: DiLoCo(inner, 8),
    "streaming": lambda inner: StreamingDiLoCo(inner, 8, 2, delay=2),
}


class Case(NamedTuple):
    workers: int
    parameters: int
    rate_mbit: int
    latency_ms: int
    tcp: str = "reno"


CASES = (
    Case(2, 10_000, 100, 10),
    Case(2, 100_000, 100, 2),
    Case(4, 100_000, 100, 5),
    Case(8, 25_000, 20, 10),
    Case(2, 10_000, 100, 10, "bbr"),
)


def train(folder: Path, parameters: int) -> None:
    """Runs on every rank."""
    for method, make in METHODS.items():
        params = Arena({name: np.zeros(parameters // 2, np.float32) for name in "ab"}, world())
        training = make(optim.SGD(params, lr=0.1))
        with Telemetry(folder / method, training, progress=False) as telemetry:
            for _ in range(STEPS):
                time.sleep(STEP_S)
                params.grad.flat[:] = world().rank
                training.step()
            telemetry.log(loss=0.0)


def record(hosts: Hosts, folder: Path, case: Case) -> None:
    command = [sys.executable, "-m", "benchmarks.prediction", str(folder), str(case.parameters)]
    with hosts:
        hosts.configure({"tcp_congestion_control": case.tcp})
        ended = hosts.run(command, timeout_s=300)
    if ended.returncode:
        raise SystemExit(ended.stderr)


def main() -> None:
    print(f"| hosts | model | link | {' | '.join(METHODS)} |")
    print("|---" * (3 + len(METHODS)) + "|")
    for case in CASES:
        link = Link("link", case.rate_mbit * 1e6, case.latency_ms / 1e3)
        # A packet passes the links of two hosts.
        slow = Hosts(
            [1] * case.workers,
            rate_gbit=case.rate_mbit / 1e3,
            delay_s=link.latency_s / 2,
            burst_bytes=BURST_BYTES,
        )
        cells = [
            str(case.workers),
            f"{4 * case.parameters // 1000} kB",
            f"{case.rate_mbit} Mbit/s, {case.latency_ms} ms, {case.tcp}",
        ]
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            record(Hosts([case.workers]), folder / "one host", case)
            record(slow, folder / "link", case)
            for method in METHODS:
                (local,) = read_runs(folder / "one host" / method)
                (distant,) = read_runs(folder / "link" / method)
                predicted_s = predicted_curves(local, link)["loss"][-1].seconds
                measured_s = curves_of(distant)["loss"][-1].seconds
                cells.append(f"{measured_s:.2f} s, {100 * (predicted_s / measured_s - 1):+.0f} %")
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        train(Path(sys.argv[1]), int(sys.argv[2]))
    else:
        main()
