"""Four steps of SGD with a rate of 1, in which the gradient of rank r is always -(r + 1)."""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
layer = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(layer.weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
for _ in range(4):
    optimizer.zero_grad()
    model(torch.tensor([-1.0 - dist.get_rank()])).sum().backward()
    optimizer.step()
torch.save((layer.weight.item(), optimizer.param_groups[0]["lr"]), f"result-{dist.get_rank()}.pt")
dist.barrier()
