"""The model and data of the programs in this folder."""

import os

import torch
from torch import nn

torch.manual_seed(0)
X = torch.randn(1024, 16)
Y = (X @ torch.randn(16, 4)).argmax(1)
DATA = torch.utils.data.TensorDataset(X, Y)


def half():
    """0 on the first half of the ranks, which are a host, and 1 on the others."""
    return 2 * torch.distributed.get_rank() // torch.distributed.get_world_size()


class FirstLayer(nn.Linear):
    """Host h never trains with input h, so only the other host can teach it those weights."""

    def forward(self, x):
        if torch.is_grad_enabled():
            x = x * (torch.arange(16) != half()).to(x)
        return super().forward(x)


NET = nn.Sequential(FirstLayer(16, 32), nn.Tanh(), nn.Linear(32, 4))
FIRST_WEIGHTS = NET[0].weight.detach().clone()


@torch.no_grad()
def whole_loss():
    return nn.functional.cross_entropy(NET(X), Y).item()


FIRST = whole_loss()


def is_on_first_host():
    """A single node with two ranks stands for two hosts."""
    return os.environ["GROUP_RANK" if os.environ["WORLD_SIZE"] != "2" else "RANK"] == "0"


def batches(epochs, size=16):
    sampler = torch.utils.data.DistributedSampler(DATA)
    for epoch in epochs:
        sampler.set_epoch(epoch)
        yield from torch.utils.data.DataLoader(DATA, size, sampler=sampler)


def save(rank):
    result = {
        "weights": nn.utils.parameters_to_vector(NET.parameters()).detach(),
        "fall": FIRST - whole_loss(),
        "foreign": (NET[0].weight.detach() - FIRST_WEIGHTS)[:, half()],
    }
    torch.save(result, f"result-{rank}.pt" if rank else "result.pt")
