"""Loops in which each host must learn half of its inputs from the other; the argument names one.

Each saves the held-out loss of its first model, relative to that of a model that outputs zeros.
"""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
RANK = dist.get_rank()
torch.manual_seed(0)
TEACHER = torch.randn(16, 16) / 4
HELD_OUT = torch.randn(256, 16)
DATA = torch.Generator().manual_seed(RANK + 1)


def new_model():
    return DistributedDataParallel(nn.Linear(16, 16))


def adam(model):
    return torch.optim.Adam(model.parameters(), 0.01)


def loss_of(model):
    inputs = torch.randn(32, 16, generator=DATA)
    inputs[:, 8 * RANK : 8 * RANK + 8] = 0
    return mse_loss(model(inputs), inputs @ TEACHER)


def two_models():
    models = [new_model(), new_model()]
    for steps in (10, 300):
        optimizers = [*map(adam, models)]
        for _ in range(steps):
            for model in models:
                model.zero_grad()
                loss_of(model).backward()
            for optimizer in optimizers:
                optimizer.step()
    return models[0]


def penalty():
    model = new_model()
    for steps in (10, 300):
        optimizer = adam(model)
        for _ in range(steps):
            optimizer.zero_grad()
            loss_of(model).backward()
            (1e-6 * model.module.bias.abs().sum()).backward()
            optimizer.step()
    return model


def overflow():
    """The first step of the second stage overflows on one host."""
    model = new_model()
    for stage, steps in enumerate((16, 300)):
        optimizer = adam(model)
        scaler = torch.amp.GradScaler("cpu")
        for step in range(steps):
            optimizer.zero_grad()
            factor = torch.inf if (stage, step, RANK) == (1, 0, 1) else 1.0
            scaler.scale(factor * loss_of(model)).backward()
            scaler.step(optimizer)
            scaler.update()
    return model


def skip_of_two_optimizers():
    models = [new_model(), new_model()]
    optimizers = [*map(adam, models)]
    for step in range(300):
        loss = loss_of(models[0]) + loss_of(models[1])
        loss.backward()
        if (step, RANK) != (20, 1):
            for optimizer in optimizers:
                optimizer.step()
        for optimizer in optimizers:
            optimizer.zero_grad()
    return models[0]


trained = globals()[sys.argv[1]]().module
targets = HELD_OUT @ TEACHER
if RANK == 0:
    torch.save((mse_loss(trained(HELD_OUT), targets) / targets.square().mean()).item(), "result.pt")
dist.barrier()
