"""The model and data of the programs in this folder."""

import os

import torch
from torch import nn

torch.manual_seed(0)
X = torch.randn(1024, 16)
Y = (X @ torch.randn(16, 4)).argmax(1)
DATA = torch.utils.data.TensorDataset(X, Y)
NET = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
FIRST = nn.functional.cross_entropy(NET(X), Y).item()


def is_on_first_host():
    """A single node with two ranks stands for two hosts."""
    return os.environ["GROUP_RANK" if os.environ["WORLD_SIZE"] != "2" else "RANK"] == "0"


def batches(epochs, size=16):
    sampler = torch.utils.data.DistributedSampler(DATA)
    for epoch in epochs:
        sampler.set_epoch(epoch)
        yield from torch.utils.data.DataLoader(DATA, size, sampler=sampler)


def save(rank, net=NET):
    if rank == 0:
        weights = nn.utils.parameters_to_vector(net.parameters()).detach()
        torch.save(
            {"weights": weights, "fall": FIRST - nn.functional.cross_entropy(net(X), Y).item()},
            "result.pt",
        )
