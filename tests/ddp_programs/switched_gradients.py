"""Compares the gradients of 2+1 ranks with the formula, while the settings of ``wrap`` change.

It takes DDP's options with every way to accumulate; with an argument, each of them only once.
"""

import gc
import json
import os
import sys
from contextlib import nullcontext
from functools import cache
from itertools import product
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

sys.path.append(str(Path(__file__).parents[1]))
from support.rounded_gradients import assert_formula, gradient_of, mean_of_passes

HOSTS = [[0, 1], [2]]
SHAPES = [(40, 37), (48, 36)]
GIVEN = json.loads(os.environ["LOCALSGD_WRAP"])["settings"]
SETTINGS = {0: {}, **{int(step): setting for step, setting in GIVEN.items()}}
OPTIONS = [
    (),
    ("static_graph",),
    ("find_unused_parameters",),
    ("gradient_as_bucket_view",),
    ("static_graph", "gradient_as_bucket_view"),
]
# For each pass of a step, whether it is averaged.
PASSES = [(1,), (0, 0, 1), (1, 1, 1), (1, 0, 1), (0, 1, 1)]


@cache
def given(rank, number, shape):
    return gradient_of(rank + 3 * number, shape)


@cache
def expected(shape, passes, bits, ranks):
    gradients = [[given(rank, number, shape) for rank in ranks] for number in range(len(passes))]
    if bits in (4, 2):
        return mean_of_passes(gradients, passes, HOSTS, bits)
    return np.sum(gradients, axis=0).mean(axis=0)


class Net(nn.Module):
    def __init__(self, has_unused):
        super().__init__()
        self.weights = nn.ParameterList(map(torch.zeros, SHAPES))
        self.unused = nn.Parameter(torch.zeros(32, 32), has_unused)

    def forward(self, number):
        terms = (
            weight * torch.tensor(given(RANK, number, weight.shape)) for weight in self.weights
        )
        return sum(term.sum() for term in terms)


def check(net, setting, passes):
    ranks = tuple(HOSTS[RANK // 2]) if "period" in setting else (0, 1, 2)
    bits = setting.get("bits")
    for weight in net.weights:
        found = weight.grad.numpy()
        wanted = expected(weight.shape, passes, bits, ranks)
        if bits in (4, 2):
            assert_formula(found, wanted)
        else:
            # Without one rank or one pass, the error is above 0.2.
            assert np.linalg.norm(found - wanted) < (0.1 if bits else 1e-5) * np.linalg.norm(wanted)
    assert net.unused.grad is None


def train(options, usual_passes, is_forward_early):
    """An early forward pass comes before the step of the last batch, and so before a switch."""
    print(options, usual_passes, is_forward_early, flush=True)
    net = Net("static_graph" in options or "find_unused_parameters" in options)
    model = DistributedDataParallel(net, bucket_cap_mb=0.004, **dict.fromkeys(options, True))
    optimizer = torch.optim.SGD(net.parameters(), 0.01)

    def forward(passes, number):
        with nullcontext() if passes[number] else model.no_sync():
            return model(number)

    early = None
    for step in range(max(SETTINGS) + 3):
        # torch cannot start a static graph in no_sync.
        passes = usual_passes if step else (1, *usual_passes[1:])
        for number in range(len(passes)):
            (forward(passes, number) if number or early is None else early).backward()
        check(net, SETTINGS[max(start for start in SETTINGS if start <= step)], passes)
        early = forward(usual_passes, 0) if is_forward_early else None
        optimizer.step()
        optimizer.zero_grad(set_to_none=step % 2 == 0)
    return [weight.detach() for weight in net.weights]


dist.init_process_group("gloo")
RANK = dist.get_rank()
# Each new training collects garbage.
gc.freeze()
CASES = (
    zip(OPTIONS, PASSES, [1, 0, 0, 0, 1], strict=True)
    if sys.argv[1:]
    else product(OPTIONS, PASSES, [0, 1])
)
torch.save([train(*case) for case in CASES], f"weights-{RANK}.pt")
dist.barrier()
