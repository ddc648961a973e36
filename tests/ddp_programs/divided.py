"""Trains three times: as usual, with rounds that copy each rank's whole model, and with a mishap.

Arguments: the dtype and the width of the model.
"""

import sys
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn

DTYPE, WIDTH = getattr(torch, sys.argv[1]), int(sys.argv[2])


def train(mishap=False):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Conv2d(3, WIDTH, 2), nn.Flatten(), nn.Linear(WIDTH, WIDTH), nn.Tanh())
    net.append(nn.Linear(WIDTH, 1)).to(DTYPE, memory_format=torch.channels_last)
    # Fewer values of its dtype than there are ranks.
    net.scale = nn.Parameter(torch.ones((), dtype=torch.float64))
    net.register_forward_hook(lambda net, _, out: net.scale * out)
    model = nn.parallel.DistributedDataParallel(net)
    late = [*net[0].parameters()]
    optimizer = torch.optim.AdamW([net.scale, *net[1:].parameters()], 0.01)
    torch.manual_seed(1 + dist.get_rank())
    for step in range(1, 25):
        if step == 7:
            optimizer.add_param_group({"params": late})
        if mishap and step == 9 and dist.get_rank() == 1:
            net[2].weight.data.fill_(torch.nan)
        net.zero_grad()
        # Rounds in join() are not divided. Only equal batches keep a host's ranks equal in it.
        joins = step in (10, 19, 20) and WIDTH < 400
        batch = torch.ones(2, 3, 2, 2) if joins else torch.randn(2, 3, 2, 2)
        with model.join() if joins else nullcontext():
            (model(batch.to(DTYPE)) - 1).square().mean().backward()
            optimizer.step()
    return torch.cat([it.detach().flatten().double() for it in net.parameters()])


def count_reads(weights, into):
    """Records which share of a fragment this rank copies for a round."""
    spans = weights._spans(into, dist.get_rank())
    shares.append(sum(it.in_buffer.stop - it.in_buffer.start for it in spans) / into.flat.size)
    return start_read(weights, into)


dist.init_process_group("gloo")
found = {"mishap": train(mishap=True)}
Tensors = sys.modules["localsgd.torch.device.tensors"].Tensors
start_read, Tensors.start_read = Tensors.start_read, count_reads
for name in ("divided", "whole"):
    found[f"shares of {name}"] = shares = []
    found[name] = train()
    Tensors.can_divide = lambda _: False
torch.save(found, f"weights-{dist.get_rank()}.pt")
dist.barrier()
