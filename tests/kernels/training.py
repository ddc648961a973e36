"""Trains on the simulated device, in 4 bits and then in 2.

training.py DDP|FSDP2|AutoSGD DIGITS, with each rank's digit for LOCALSGD_KERNELS
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

sys.path.append(str(Path(__file__).parents[1]))
from localsgd.torch import AutoSGD
from localsgd.torch.gradients import device_codec
from localsgd.torch.model import local_of
from support.accelerator import BACKEND, device_of
from support.interpreted_kernels import COUNTS

CHECK = device_codec._checked_kernels


def check_outside_of_passes(*arguments):
    assert torch._C._current_graph_task_id() == -1
    return CHECK(*arguments)


device_codec._checked_kernels = check_outside_of_passes
# The interpreter is slow.
device_codec._TRIAL_SHAPES = [(6, 16)]
_, way, digits = sys.argv
rank = int(os.environ["RANK"])
os.environ["LOCALSGD_KERNELS"] = digits[rank]
device = device_of(rank)
dist.init_process_group(BACKEND)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(101, 32), nn.ReLU(), nn.Linear(32, 32), nn.Linear(32, 32))
model.to(device)
if way == "DDP":
    model = nn.parallel.DistributedDataParallel(model)
elif way == "FSDP2":
    fully_shard(model)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
if way == "AutoSGD":
    optimizer = AutoSGD(optimizer, model=model, settings={0: {"bits": 4}, 2: {"bits": 2}})
torch.manual_seed(rank)
for _ in range(4):
    optimizer.zero_grad()
    model(torch.randn(8, 101).to(device)).square().mean().backward()
    optimizer.step()
weights = torch.cat([local_of(param).detach().cpu().flatten() for param in model.parameters()])
torch.save((weights, COUNTS["launches"]), f"result-{rank}.pt")
dist.barrier()
