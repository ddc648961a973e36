"""What the comparisons with torch train: a stack of linear layers, and the shapes of ResNet-50."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn
from torch.optim import Optimizer

WIDTH, DEPTH, BATCH = 1024, 8, 32


def linear_layers() -> nn.Module:
    """Equal on all ranks."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(DEPTH)))


def inner_optimizer(model: nn.Module) -> Optimizer:
    return torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)


def training_step(model: nn.Module, optimizer: Optimizer, rank: int) -> Callable[[], None]:
    """A step on this rank's own batch: forward, backward, update."""
    random = torch.Generator().manual_seed(rank)
    inputs, targets = (torch.randn(BATCH, WIDTH, generator=random) for _ in range(2))

    def step() -> None:
        optimizer.zero_grad()
        # type: torch does not annotate it
        nn.functional.mse_loss(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
        optimizer.step()

    return step
