"""Trainings that a changed rate, momentum or outer momentum would harm. Each returns one figure."""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel

PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


@program
def sharp_regression():
    """The held-out loss. Positive features have a curvature of half of what this SGD bears."""
    truth = torch.randn(2048, 1, generator=torch.Generator().manual_seed(0)) / 45
    features = 0.85 * torch.randn(121, 16, 2048).abs()
    targets = features @ truth + 3
    head = nn.Linear(2048, 1)
    model = DistributedDataParallel(head)
    optimizer = torch.optim.SGD(head.parameters(), 0.001, momentum=0.9)
    for inputs, wanted in zip(features[1:], targets[1:], strict=True):
        optimizer.zero_grad()
        mse_loss(model(inputs), wanted).backward()
        optimizer.step()
    return mse_loss(head(features[0]), targets[0]).item()


def distance_from_training_alone(make_optimizer, *, is_in_same_group):
    """Trains a parameter outside of DDP, and a twin of it that has its own optimizer."""
    backbone = DistributedDataParallel(nn.Linear(16, 16))
    centers = nn.Parameter(torch.ones(4))
    twin = nn.Parameter(torch.ones(4))
    groups = [{"params": backbone.parameters()}, {"params": centers}]
    optimizer = make_optimizer([*backbone.parameters(), centers] if is_in_same_group else groups)
    twins_optimizer = make_optimizer([twin])
    for inputs in torch.randn(40, 8, 16):
        for each in (optimizer, twins_optimizer):
            each.zero_grad()
        (backbone(inputs).square().mean() + ((centers + twin) * inputs[0, :4]).sum()).backward()
        for each in (optimizer, twins_optimizer):
            each.step()
    return (centers - twin).abs().max().item()


@program
def private_parameters():
    """The largest such distance."""
    makers = [
        lambda params: torch.optim.SGD(params, 0.01, momentum=0.9),
        lambda params: torch.optim.AdamW(params, 0.01, (0.9, 0.95), weight_decay=0.5),
    ]
    return max(
        distance_from_training_alone(make, is_in_same_group=is_in_same_group)
        for make in makers
        for is_in_same_group in (False, True)
    )


@program
def lookahead():
    """How far a gradient of 1 moves weights that go half of the way back every 6 steps."""
    layer = nn.Linear(16, 16, bias=False)
    model = DistributedDataParallel(layer)
    optimizer = torch.optim.Adam(layer.parameters(), 0.01)
    first = layer.weight.data.clone()
    slow = first.clone()
    for step in range(1, 121):
        optimizer.zero_grad()
        model(torch.ones(16)).sum().backward()
        optimizer.step()
        if step % 6 == 0:
            layer.weight.data.copy_(slow.lerp_(layer.weight.data, 0.5))
    return (first - layer.weight).mean().item()


class Players(nn.Module):
    def __init__(self):
        super().__init__()
        self.generator = nn.Linear(2, 2)
        self.critic = nn.Sequential(nn.Linear(2, 16), nn.LeakyReLU(0.1), nn.Linear(16, 1))

    def forward(self, trains_generator):
        fake = self.generator(0.3 * torch.randn(64, 2))
        if trains_generator:
            return (self.critic(fake) - 1).square().mean()
        real = 0.3 * torch.randn(64, 2) + 0.5
        return (self.critic(real) - 1).square().mean() + self.critic(fake.detach()).square().mean()


@program
def gan():
    """How far the generator's mean is from that of the data, in the last 100 steps."""
    torch.manual_seed(0)
    players = Players()
    model = DistributedDataParallel(players, find_unused_parameters=True)
    parts = players.critic, players.generator
    optimizers = [torch.optim.AdamW(part.parameters(), 0.005, (0.8, 0.99)) for part in parts]
    torch.manual_seed(dist.get_rank() + 1)
    errors = []
    for _ in range(400):
        for turn, optimizer in enumerate(optimizers):
            optimizer.zero_grad()
            model(turn).backward()
            optimizer.step()
        errors.append((players.generator.bias - 0.5).norm().item())
    return sum(errors[-100:]) / 100


def main():
    dist.init_process_group("gloo")
    figures = {}
    for name, function in PROGRAMS.items():
        print(f"== {name}", file=sys.stderr)
        torch.manual_seed(dist.get_rank())
        figures[name] = function()
    dist.barrier()
    if dist.get_rank() == 0:
        torch.save(figures, "result.pt")


if __name__ == "__main__":
    main()
