"""A script that needs the variables of torchrun."""

import os

import torch
import torch.distributed as dist
from task import FIRST, NET, batches, whole_loss

dist.init_process_group("gloo")
assert (int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])) == (dist.get_rank(), 2)
model = torch.nn.parallel.DistributedDataParallel(NET)
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
for x, y in batches(range(2)):
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(model(x), y).backward()
    optimizer.step()
assert whole_loss() < FIRST / 2
print("rank", dist.get_rank(), "is local rank", os.environ["LOCAL_RANK"])
dist.destroy_process_group()
