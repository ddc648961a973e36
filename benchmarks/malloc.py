"""What malloc's thresholds save in a step of torch on the CPU: python -m benchmarks.malloc

The thresholds hold for a whole process, so each sample is a forked one, and the ways take turns.
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Mapping
from importlib import import_module
from statistics import median

import torch
from torch import nn

from benchmarks.readme import show
from benchmarks.report import OURS, Report
from localsgd import solo
from localsgd.torch import PeriodicModelAverager, PostLocalSGDOptimizer

WAYS = {
    OURS: {},
    # The default of this tunable. Setting a threshold would also stop glibc from adapting them.
    "glibc's own thresholds": {"GLIBC_TUNABLES": "glibc.malloc.perturb=0"},
}
# The width and the batch of an MLP with four layers, and the steps that are timed.
MODELS = [(256, 32, 200), (1024, 8, 40), (1024, 256, 12), (2048, 32, 12)]
_PROCESSES = 7


def step_s(variables: Mapping[str, str], width: int, batch: int, steps: int) -> float:
    """The median time of a step with the requested classes, in a group of one."""
    os.environ.update(variables)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(4)))
    inner = torch.optim.SGD(model.parameters(), lr=1e-3)
    optimizer = PostLocalSGDOptimizer(inner, PeriodicModelAverager(4, 0, solo()))
    inputs = torch.ones(batch, width)
    times = []
    for _ in range(5 + steps):
        begin = time.perf_counter()
        optimizer.zero_grad()
        model(inputs).mean().backward()
        optimizer.step()
        times.append(time.perf_counter() - begin)
    return median(times[5:])


def main() -> None:
    torch.set_num_threads(1)
    # Otherwise the optimizer of each process would import it.
    import_module("torch._dynamo")
    report = Report("malloc", "A step of SGD on one core, for MLPs with four layers.")
    for width, batch, steps in MODELS:
        times: dict[str, list[float]] = {way: [] for way in WAYS}
        for _ in range(_PROCESSES):
            for way, variables in WAYS.items():
                with multiprocessing.get_context("fork").Pool(1) as process:
                    times[way].append(process.apply(step_s, (variables, width, batch, steps)))
        report.add_times(f"width {width}, batch {batch}", times)
    show([report])


if __name__ == "__main__":
    main()
