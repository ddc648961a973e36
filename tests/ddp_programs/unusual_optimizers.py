"""Optimizers that appear inside ``join()``, or keep unusual values in their groups and state.

Each rank saves the weights of every program. The first host never sees the last eight inputs.
"""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def new_model():
    torch.manual_seed(dist.get_rank())
    return DistributedDataParallel(nn.Linear(16, 16, bias=False))


def train(model, optimizer, steps):
    for x in torch.randn(steps, 32, 16):
        x[:, 8:] *= dist.get_rank()
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()


def changes_in_join(before, after):
    """The numbers of steps of each rank with the first optimizer, and with the second."""
    model, rank = new_model(), dist.get_rank()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    with model.join():
        train(model, optimizer, before[rank])
        if after[rank]:
            optimizer = torch.optim.SGD(model.parameters(), 1.0)
            train(model, optimizer, after[rank])
    with model.join():
        train(model, optimizer, 4)
    return model


def new_optimizer_in_join():
    return changes_in_join([10, 10], [30, 30])


def new_optimizer_before_data_ends():
    return changes_in_join([10, 10], [21, 30])


def new_optimizer_after_data_ends():
    return changes_in_join([6, 10], [0, 30])


class Descent(torch.optim.Optimizer):
    def __init__(self, params, state, **group):
        super().__init__(params, group)
        for param in self.param_groups[0]["params"]:
            self.state[param] = state

    def step(self):
        for param in self.param_groups[0]["params"]:
            param.data -= param.grad


def descend(state, **group):
    model = new_model()
    train(model, Descent(model.parameters(), state, **group), 40)
    return model


def step_is_text():
    return descend({"step": None}, step="warmup")


def step_of_each_value():
    return descend({"step": torch.zeros(16, 16)}, step=float("inf"))


def state_is_tensor():
    return descend(torch.zeros(16, 16))


def rate_of_each_row():
    return descend({}, lr=torch.ones(16, 1))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    weights = {name: globals()[name]().module.weight.detach() for name in sys.argv[1:]}
    torch.save(weights, f"weights-{dist.get_rank()}.pt")
    dist.barrier()
