"""Saves after step 4, where a rank is killed if there is an argument; continues from that file."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 32))
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
first_step = 1
if Path("saved.pt").exists():
    weights, state, first_step = torch.load("saved.pt")
    net.load_state_dict(weights)
    optimizer.load_state_dict(state)
model = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.004)
for step in range(first_step, 10):
    torch.manual_seed(100 * step + rank)
    x = torch.randn(8, 32)
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()
    if step == 4 and rank == 0:
        torch.save([net.state_dict(), optimizer.state_dict(), step + 1], "saved.pt")
        if sys.argv[1:]:
            os.kill(os.getpid(), signal.SIGKILL)
torch.save([first_step, net.state_dict()], f"result-{rank}.pt")
dist.barrier()
