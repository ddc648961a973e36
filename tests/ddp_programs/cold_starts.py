"""Trainings whose first steps are slow: cold_starts.py COLD_STEPS SITUATION...

The tuner gets invented times for the link and for these steps, so a busy machine changes nothing.
"""

import sys
from contextlib import nullcontext
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from localsgd.tuning.probes import Prober
from localsgd.tuning.reviews import Chooser

COLD_STEPS = int(sys.argv[1])
# The first review of local steps comes later.
STEPS = COLD_STEPS + 7 if COLD_STEPS < 3 else 3
WIDTH = 1024
OPTIONS = {
    "static_graph": {"static_graph": True},
    "unused": {"find_unused_parameters": True},
    "bucket_views": {"gradient_as_bucket_view": True},
}
weights = []
probe = Prober.exact
compare_step = Chooser._compare_step


def invented_step(chooser):
    _, factor = compare_step(chooser)
    return (12 if len(weights) < COLD_STEPS else 3) / factor, factor


Prober.exact = lambda prober, size: replace(probe(prober, size), exact_s=80, latency_s=1e-3)
Chooser._compare_step = invented_step


class Net(nn.Module):
    def __init__(self, situation):
        super().__init__()
        self.situation = situation
        norm = nn.BatchNorm1d if situation == "batch_norm" else nn.LayerNorm
        self.body = nn.Sequential(nn.Linear(WIDTH, WIDTH), norm(WIDTH), nn.Tanh())
        self.heads = nn.ModuleList(nn.Linear(WIDTH, 1) for _ in range(2))

    def forward(self, x):
        if self.situation == "checkpointing":
            x = checkpoint(self.body, x, use_reentrant=False)
        else:
            x = self.body(x)
        if self.situation == "unused":
            return self.heads[dist.get_rank() % 2](x)
        return sum(head(x) for head in self.heads)


def train(situation):
    torch.manual_seed(0)
    net = Net(situation)
    model = DistributedDataParallel(net, **OPTIONS.get(situation, {}))
    optimizer = torch.optim.AdamW(net.parameters(), 1e-4)
    scaler = torch.amp.GradScaler("cpu", enabled=situation == "scaler")
    torch.manual_seed(1 + dist.get_rank())

    def backward():
        x = torch.randn(4, WIDTH)
        with torch.autocast("cpu", enabled=situation == "autocast"):
            loss = (model(x) - x[:, :1]).square().mean()
        scaler.scale(loss).backward()
        return loss

    weights.clear()
    for _ in range(STEPS):
        optimizer.zero_grad(set_to_none=situation != "bucket_views")
        if situation in ("no_sync", "accumulation"):
            with model.no_sync() if situation == "no_sync" else nullcontext():
                backward()
        if situation == "closure":
            optimizer.step(backward)
        else:
            backward()
            scaler.step(optimizer)
            scaler.update()
        with torch.no_grad():
            if situation == "evaluation" and dist.get_rank() == 0:
                net(torch.ones(4, WIDTH))
            if situation == "clamping":
                net.body[0].weight.clamp_(-0.03, 0.03)
            weights.append(nn.utils.parameters_to_vector(net.parameters())[::97].clone())
    return {"weights": torch.stack(weights)}


dist.init_process_group("gloo")
torch.save({name: train(name) for name in sys.argv[2:]}, f"result-{dist.get_rank()}.pt")
