"""How long does a step of post-local SGD take, with torch's own classes and with ours?"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer

import localsgd
import localsgd.torch as ours
from benchmarks import peers
from benchmarks.jobs import run_here, script
from benchmarks.measure import Times, in_turn_on_all_ranks
from benchmarks.report import OURS, Report

PERIOD = 8
BATCH = 32
TORCH = "torch"
# Layers, their width, and the periods in one repetition.
MODELS = ((2, 64, 2), (3, 256, 1), (50, 64, 1), (3, 1024, 1))
SIDES: dict[str, Callable[[Any], Any]] = {
    "without communication": lambda inner: inner,
    TORCH: lambda inner: PostLocalSGDOptimizer(inner, PeriodicModelAverager(PERIOD)),
    OURS: lambda inner: ours.PostLocalSGDOptimizer(inner, ours.PeriodicModelAverager(PERIOD)),
}


def _step(layers: int, width: int, wrap: Callable[[Any], Any]) -> Callable[[], None]:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9))
    batch = torch.randn(BATCH, width)

    def step() -> None:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()

    return step


def worker(options: Mapping[str, Any]) -> dict[str, Times] | None:
    comm = localsgd.world()
    torch.set_num_threads(1)
    # The gradients of the deep model vanish, and subnormal numbers would slow down all sides.
    torch.set_flush_denormal(True)
    peers.join_gloo()
    times = {}
    for layers, width, periods in MODELS:
        ways = {name: _step(layers, width, wrap) for name, wrap in SIDES.items()}
        setting = f"{layers} layers of {width}"
        times[setting] = in_turn_on_all_ranks(ways, options["rounds"], calls=periods * PERIOD)
    peers.leave_gloo()
    return times if comm.rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("torch_step", str(__doc__))
    report.notes.append(
        f"Two ranks of one host train linear layers on the CPU, with batches of {BATCH} and a "
        f"period of {PERIOD}. Both sides use `PostLocalSGDOptimizer` and `PeriodicModelAverager`; "
        "torch's average over gloo."
    )
    for setting, times in run_here("benchmarks.torch_step", 2, {"rounds": rounds}).items():
        report.want_faster(setting, report.add_times(setting, times, baseline=TORCH), TORCH, 1.0)
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=61)
