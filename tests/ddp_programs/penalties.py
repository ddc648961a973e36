"""Regressions whose penalty the program applies itself, with its rate; the arguments name some.

Inputs have variance 1 and the true weights are 2. Each rank saves the weights at the end.
"""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import softshrink
from torch.nn.parallel import DistributedDataParallel

RATE = 0.05
PENALTIES = {
    "none": lambda weight, step: weight,
    "undone": lambda weight, step: weight + 0.01 - 0.01,
    "lasso": lambda weight, step: softshrink(weight, RATE / 2),
    "ridge": lambda weight, step: weight / (1 + RATE),
    "late_lasso": lambda weight, step: softshrink(weight, RATE / 2 * (step > 16)),
}


def prepared(net, optimizer):
    return DistributedDataParallel(net), optimizer


def train(name):
    print(f"== {name}", file=sys.stderr, flush=True)
    torch.manual_seed(dist.get_rank())
    net = nn.Linear(16, 1, bias=False)
    model, optimizer = prepared(net, torch.optim.SGD(net.parameters(), RATE))
    for step, x in enumerate(torch.randn(112, 128, 16)):
        optimizer.zero_grad()
        ((model(x)[:, 0] - 2 * x.sum(1)).square().mean() / 2).backward()
        optimizer.step()
        net.weight.data.copy_(PENALTIES[name](net.weight.data, step))
    return net.weight.detach().clone()


def run_all(names):
    return {name: train(name) for name in names}


if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.save(run_all(sys.argv[1:]), f"figures-{dist.get_rank()}.pt")
    dist.barrier()
