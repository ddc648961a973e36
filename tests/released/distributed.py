"""Folders of ``torch.distributed.checkpoint``, which has got the trainings of two ranks as objects.

    PYTHONPATH=RELEASE:tests python tests/released/distributed.py tests/released/NAME

writes one. It is stored as an archive, since torch takes a kilobyte for each number.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import localsgd.torch as ours
from localsgd import ShardSampler

FILE = "distributed.tar.xz"
STEPS = 6
ROUNDS = {"period": 4, "bits": 8, "fragments": 2, "delay": 1, "outer_momentum": 0.5}
TRAININGS = {
    "chosen": lambda sgd, model: ours.AutoSGD(sgd, model=model),
    "gradients": lambda sgd, model: ours.AutoSGD(sgd, model=model, settings={0: {"bits": 8}}),
    "rounds": lambda sgd, model: ours.AutoSGD(sgd, model=model, settings={0: ROUNDS}),
    "later rounds": lambda sgd, model: ours.AutoSGD(sgd, model=model, settings={2: ROUNDS}),
    "DiLoCo": lambda sgd, model: ours.DiLoCo(sgd, 4, model=model),
    "periodic": lambda sgd, model: ours.PostLocalSGDOptimizer(sgd, ours.PeriodicModelAverager(4)),
}


def begin(name):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    optimizer = TRAININGS[name](torch.optim.SGD(model.parameters(), 0.125), model)
    sampler = ShardSampler(100, 2, seed=0, comm=ours.world())
    return {"model": model, "optimizer": optimizer, "sampler": sampler}


def train(model, optimizer, sampler):
    for _, batch in zip(range(STEPS), sampler, strict=False):
        x = torch.outer(torch.as_tensor(batch), torch.arange(4.0)).sin()
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
    optimizer.flush()


def _save(rank, folder):
    # The metadata would otherwise have the path.
    os.chdir(folder)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    for name in TRAININGS:
        parts = begin(name)
        train(**parts)
        dcp.save(parts, checkpoint_id=f"saved/{name}")
    dist.destroy_process_group()


def write(release: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(_save, (folder,), nprocs=2)
        shutil.make_archive(str(release / "distributed"), "xztar", Path(folder, "saved"))


if __name__ == "__main__":
    write(Path(sys.argv[1]))
