"""A GradScaler skips the step after an overflow, which here only the data of rank 1 cause."""

import torch
import torch.distributed as dist
from task import NET, batches, save

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(NET)
optimizer, scaler = (
    torch.optim.Adam(model.parameters(), 1e-2),
    torch.amp.GradScaler("cpu", growth_interval=20),
)
for step, (x, y) in enumerate(batches(range(4))):
    loss = torch.nn.functional.cross_entropy(model(x), y) * (
        1e38 if dist.get_rank() and step % 25 == 7 else 1
    )
    scaler.scale(loss).backward()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer), scaler.update(), model.zero_grad()
    dist.all_reduce(loss.detach())
save(dist.get_rank())
