"""What malloc's thresholds save in a step of torch on the CPU: python -m benchmarks.malloc

The thresholds hold for a whole process, so each sample has its own, and the ways take turns.
Arguments choose models by their index.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from statistics import median

from benchmarks.readme import show
from benchmarks.report import OURS, Report

WAYS = {
    OURS: {},
    # The default of this tunable. Setting a threshold would also stop glibc from adapting them.
    "glibc's own thresholds": {"GLIBC_TUNABLES": "glibc.malloc.perturb=0"},
}
# The width and the batch of an MLP with four layers, and the steps that are timed.
MODELS = [(256, 32, 300), (1024, 8, 60), (1024, 256, 15), (2048, 32, 15)]
_PROCESSES = 5


def step_s(width: int, batch: int, steps: int) -> float:
    """The median time of a step with the requested classes, in a group of one."""
    import torch
    from torch import nn

    from localsgd.torch import PeriodicModelAverager, PostLocalSGDOptimizer

    torch.set_num_threads(1)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(4)))
    inner = torch.optim.SGD(model.parameters(), lr=1e-3)
    optimizer = PostLocalSGDOptimizer(inner, PeriodicModelAverager(4))
    inputs = torch.ones(batch, width)
    times = []
    for _ in range(5 + steps):
        begin = time.perf_counter()
        optimizer.zero_grad()
        model(inputs).mean().backward()
        optimizer.step()
        times.append(time.perf_counter() - begin)
    return median(times[5:])


def main(indexes: list[str]) -> None:
    report = Report("malloc", "A step of SGD on one core, for MLPs with four layers.")
    for index in indexes or map(str, range(len(MODELS))):
        times: dict[str, list[float]] = {way: [] for way in WAYS}
        for _ in range(_PROCESSES):
            for way, variables in WAYS.items():
                command = [sys.executable, "-m", "benchmarks.malloc", "--worker", index]
                printed = subprocess.check_output(command, env=os.environ | variables)
                times[way].append(float(printed))
        width, batch, _ = MODELS[int(index)]
        report.add_times(f"width {width}, batch {batch}", times)
    show([report])


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        print(step_s(*MODELS[int(sys.argv[2])]))
    else:
        main(sys.argv[1:])
