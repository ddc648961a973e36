"""A checkpoint of format 2, which records how its model merges, and the layouts of its tensors.

PYTHONPATH=tests .venv-frameworks/bin/python -m released.recorded tests/released/checkpoints-2
"""

import sys
from pathlib import Path

import torch
from torch import nn

from localsgd import run_threads
from localsgd.torch import Checkpoints, LocalSGD, every

SAMPLES = (1, 3)


def parts_of(comm):
    model = nn.BatchNorm1d(1, momentum=1.0)
    optimizer = LocalSGD(torch.optim.SGD(model.parameters(), lr=1.0), 2, model=model, comm=comm)
    return {"model": model, "optimizer": optimizer, "best": {"weights": None}}


def take_step(parts, rank):
    """Rank r has the mean 4 r and the variance 2, and its bias grows by 4 r."""
    model, optimizer = parts["model"], parts["optimizer"]
    model(torch.tensor([[-1.0], [1.0]]) + 4 * rank)
    optimizer.zero_grad()
    (-4 * rank * model.bias.sum()).backward()
    optimizer.averager.record_samples(SAMPLES[rank])
    optimizer.step()


def write(comm, folder):
    parts = parts_of(comm)
    with Checkpoints(folder, parts, comm, when=every(3)) as saves:
        parts["best"]["weights"] = torch.arange(6.0).view(2, 3).T
        for step in (1, 2, 3):
            take_step(parts, comm.rank)
            saves.after(step)


if __name__ == "__main__":
    run_threads(len(SAMPLES), write, Path(sys.argv[1]))
