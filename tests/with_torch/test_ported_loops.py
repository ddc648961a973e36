"""Two common kinds of DDP scripts, ported by the table in the manual, match DDP in the warm-up."""

from __future__ import annotations

import math
from contextlib import nullcontext

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from localsgd.torch import DiLoCo, ShardSampler, local_device, world
from support.torch_ranks import run_ranks

WARMUP, STEPS, MICRO_BATCHES = 6, 10, 2


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def in_the_way_of_nanogpt(ported):
    """Random windows of one text, tied weights, accumulation, clipping, and rates set by hand."""
    rank = world().rank if ported else dist.get_rank()
    torch.manual_seed(7 + rank)
    text = torch.arange(200) ** 2 % 11
    raw = model = nn.Sequential(nn.Embedding(11, 4), nn.LayerNorm(4), nn.Linear(4, 11, bias=False))
    model[2].weight = model[0].weight
    groups = [
        {"params": [p for p in model.parameters() if p.dim() == dims], "weight_decay": decay}
        for dims, decay in ((2, 0.1), (1, 0.0))
    ]
    optimizer, scaler = torch.optim.AdamW(groups), torch.amp.GradScaler("cpu")
    if ported:
        optimizer = DiLoCo(optimizer, period=3, model=model, warmup_steps=WARMUP)
    else:
        model = DistributedDataParallel(model)
    history = []
    for step in range(STEPS):
        for group in optimizer.param_groups:
            group["lr"] = 0.05 * (1 + math.cos(math.pi * step / STEPS))
        for micro_step in range(MICRO_BATCHES):
            is_last = micro_step == MICRO_BATCHES - 1
            if not ported:
                model.require_backward_grad_sync = is_last
            with optimizer.no_sync() if ported and not is_last else nullcontext():
                starts = torch.randint(190, (3, 1)) + torch.arange(8)
                logits = model(text[starts]).flatten(0, 1)
                loss = nn.functional.cross_entropy(logits, text[starts + 1].flatten())
                scaler.scale(loss / MICRO_BATCHES).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad(set_to_none=True)
        history.append(weights(raw))
    return history


def in_the_way_of_the_tutorial(ported):
    """Epochs over a loader with ``set_epoch``, a batch norm, and a look at the first batch."""
    data = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
    dataset = TensorDataset(data[:, :3], data[:, 3:])
    torch.manual_seed(dist.get_rank())
    raw = model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    model.to(local_device())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    if ported:
        optimizer = DiLoCo(optimizer, period=3, model=model, warmup_steps=WARMUP)
        sampler = ShardSampler(len(dataset), 4, shuffle=False)
        loader = DataLoader(dataset, batch_sampler=sampler)
    else:
        model = DistributedDataParallel(model)
        sampler = DistributedSampler(dataset, shuffle=False)
        loader = DataLoader(dataset, batch_size=4, sampler=sampler)
    history = []
    for epoch in range(2):
        assert len(next(iter(loader))[0]) == 4
        sampler.set_epoch(epoch)
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            history.append(weights(raw))
    return history


def test_ported_loops_match_ddp_until_the_warm_up_ends():
    def body(rank):
        loops = (in_the_way_of_nanogpt, in_the_way_of_the_tutorial)
        return [(loop(ported=False), loop(ported=True)) for loop in loops]

    for (ddp, first), (_, second) in zip(*run_ranks(2, body), strict=True):
        assert len(first) == len(ddp) == STEPS
        assert first[:WARMUP] == second[:WARMUP]
        # DDP rounds the mean of gradients differently.
        np.testing.assert_allclose(first[:WARMUP], ddp[:WARMUP], rtol=0, atol=2e-6)
        # Three local steps end with a round.
        assert [a == b for a, b in zip(first, second, strict=True)][WARMUP:] == [0, 0, 1, 0]
