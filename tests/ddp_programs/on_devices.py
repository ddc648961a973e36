"""A script for DDP on any accelerator, with a collective of its own in every step."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from task import NET, batches, save

sys.path.append(str(Path(__file__).parents[1]))
from support.accelerator import BACKEND, device_of

rank = int(os.environ["LOCAL_RANK"])
device = device_of(rank)
# NCCL refuses ranks that share a GPU.
dist.init_process_group(BACKEND if torch.accelerator.device_count() > 1 else "gloo")
model = torch.nn.parallel.DistributedDataParallel(NET.to(device))
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
for x, y in batches(range(2)):
    optimizer.zero_grad()
    loss = torch.nn.functional.cross_entropy(model(x.to(device)), y.to(device))
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    dist.all_reduce(loss.detach())
NET.cpu()
save(rank)
# torch's reducer can deadlock if it is the last to hold a gloo group.
del model
dist.destroy_process_group()
