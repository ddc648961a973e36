"""Trainings in which the hosts come to differ; the argument names one."""

import sys

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
RANK = dist.get_rank()
layer = torch.nn.Linear(1, 1, bias=False)
model = DistributedDataParallel(layer)
optimizer = torch.optim.Adam(layer.parameters())
scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, enabled=sys.argv[1] != "older_checkpoint")

if sys.argv[1] == "older_checkpoint":
    moments = {name: torch.ones(1, 1) for name in ("exp_avg", "exp_avg_sq")}
    optimizer.state[layer.weight] = {"step": torch.tensor(3.0 if RANK else 5.0), **moments}

scales = []
for step in range(8):
    optimizer.zero_grad()
    overflows = RANK == 1 and step == 1 and scaler.is_enabled()
    scaler.scale(model(torch.tensor([torch.inf if overflows else 1.0 + RANK]))).backward()
    scaler.step(optimizer)
    scaler.update()
    scales.append(scaler.get_scale())
torch.save([scales, layer.weight.grad.item()], f"result{'-1' * RANK}.pt")
dist.barrier()
