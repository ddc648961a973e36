"""Trains models of the zoo in synchronous steps; each rank saves their parameters and buffers.

The argument is a JSON list of cells: a model, an interface, and the batch size of each rank.
The interface "DDP" uses no localsgd, and is also the program for ``wrap``.
"""

import json
import logging
import sys
import warnings
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.model_zoo import MODELS, build, mesh_of_job
from support.zoo_reference import STEPS, saved_buffers, seeded_loss, without_derived

WARMUP = STEPS + 2


class Whole(torch.nn.Module):
    """DDP averages only the parameters of its module."""

    def __init__(self, trainee):
        super().__init__()
        self.model = trainee.model
        self.criterion = trainee.criterion

    def forward(self, x, y):
        return self.criterion(self.model(x, y), y)


def with_ddp(trainee):
    if not trainee.quirk.is_sharded:
        # DDP cannot send a cache whose length differs between ranks.
        options = {"forward_sync_buffers": bool(saved_buffers(trainee.model))}
        whole = Whole(trainee)
        trainee.model = DistributedDataParallel(whole, find_unused_parameters=True, **options)
        trainee.criterion = First()


class First(torch.nn.Module):
    def forward(self, loss, y):
        return loss


def with_hook(trainee):
    import localsgd.torch as ours

    with_ddp(trainee)
    state = ours.PostLocalSGDState(None, None, WARMUP)
    trainee.model.register_comm_hook(state, ours.post_localSGD_hook)
    averager = ours.PeriodicModelAverager(4, warmup_steps=WARMUP)
    trainee.optimizer = ours.PostLocalSGDOptimizer(trainee.optimizer, averager)


def with_stage(trainee):
    import localsgd.torch as ours

    model = trainee.model
    averager = ours.PeriodicModelAverager(4, WARMUP, ours.workers(model))
    stage = ours.GradientStage(model, averager)
    inner = trainee.optimizer
    trainee.optimizer = ours.PostLocalSGDOptimizer(inner, averager, model=model, gradients=stage)


def with_method(name, trainee):
    import localsgd.torch as ours

    method = getattr(ours, name)
    options = {"fragments": 2} if name == "StreamingDiLoCo" else {}
    inner = trainee.optimizer
    trainee.optimizer = method(inner, 4, model=trainee.model, warmup_steps=WARMUP, **options)


def with_auto(trainee):
    from localsgd.torch import AutoSGD

    # Without settings, a busy machine could look like a link that needs fewer bits.
    trainee.optimizer = AutoSGD(trainee.optimizer, model=trainee.model, settings={})


def with_attach(trainee):
    from accelerate import Accelerator

    from localsgd.frameworks import attach
    from localsgd.torch import AutoSGD

    accelerator = attach(Accelerator(cpu=True), partial(AutoSGD, settings={}))
    trainee.model, prepared = accelerator.prepare(trainee.model, trainee.optimizer)
    trainee.optimizer = prepared.optimizer


METHODS = "LocalSGD", "DiLoCo", "SlowMo", "OverlappedSGD", "StreamingDiLoCo", "EASGD"
INTERFACES = {
    "DDP": with_ddp,
    "hook": with_hook,
    "stage": with_stage,
    "AutoSGD": with_auto,
    "attach": with_attach,
    **{name: partial(with_method, name) for name in METHODS},
}


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach().clone()


def train(name, interface, sizes):
    rank = dist.get_rank()
    mesh = None
    if MODELS[name].is_sharded:
        mesh = mesh_of_job(name) if interface == "DDP" else mesh_of_job(name)["shard"]
    trainee = build(name, mesh=mesh)
    model = trainee.model
    params = trainee.params
    INTERFACES[interface](trainee)
    optimizer = trainee.optimizer
    for step in range(STEPS):
        optimizer.zero_grad()
        if len(set(sizes)) > 1 and interface not in ("DDP", "hook"):
            optimizer.averager.record_samples(sizes[rank])
        seeded_loss(trainee, step, rank, sizes[rank]).backward()
        trainee.clip()
        optimizer.step()
    stepped = [*map(whole, params)]
    if interface != "DDP":
        optimizer.flush()
    buffers = {name: whole(buffer) for name, buffer in saved_buffers(model).items()}
    return {
        "stepped": stepped,
        "flushed": [*map(whole, params)],
        "buffers": without_derived(buffers),
    }


class Refusing(logging.Handler):
    def emit(self, record):
        raise AssertionError(record.getMessage())


if __name__ == "__main__":
    logging.getLogger("localsgd").addHandler(Refusing(logging.WARNING))
    warnings.filterwarnings("error", module="localsgd|__main__|support")
    dist.init_process_group("gloo")
    results = []
    for cell in json.loads(sys.argv[1]):
        print("==", *cell, file=sys.stderr, flush=True)
        results.append(train(*cell))
    torch.save(results, f"results-{dist.get_rank()}.pt")
    dist.barrier()
