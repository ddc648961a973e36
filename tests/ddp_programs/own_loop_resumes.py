"""Accumulation by the attribute, clipping, a scheduler and a logged mean; a second job resumes."""

import os
import sys

import torch
import torch.distributed as dist
from task import NET, batches, save
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
optimizer, first = torch.optim.AdamW(NET.parameters(), 1e-2), 0
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 128)
if os.path.exists("last.pt"):
    first, *states = torch.load("last.pt")
    for part, state in zip((NET, optimizer, scheduler), states, strict=True):
        part.load_state_dict(state)
model = DistributedDataParallel(NET)
for number, (x, y) in enumerate(batches(range(first, int(sys.argv[1])), 8)):
    model.require_backward_grad_sync = number % 2 == 1
    loss = torch.nn.functional.cross_entropy(model(x), y) / 2
    loss.backward()
    if number % 2:
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step(), scheduler.step(), optimizer.zero_grad()
        dist.all_reduce(loss.detach())
assert type(optimizer) is torch.optim.AdamW and isinstance(model, DistributedDataParallel)
if dist.get_rank() == 0:
    torch.save(
        [
            int(sys.argv[1]),
            model.module.state_dict(),
            optimizer.state_dict(),
            scheduler.state_dict(),
        ],
        "last.pt",
    )
save(dist.get_rank())
dist.destroy_process_group()
