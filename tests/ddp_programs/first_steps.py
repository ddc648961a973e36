"""Prints NCCL's interface, and the first gradient of two models; each rank's own is its rank + 1.

At 10 Mbit/s, the first needs 0.3 s for its gradients after 4 s of passes, and the second 30 s.
"""

import gc
import os
import time
from contextlib import nullcontext

import torch
import torch.distributed as dist


def first_gradient(width, batches, pass_s):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(width, width))
    optimizer = torch.optim.AdamW(model.parameters())
    for left in reversed(range(batches)):
        with model.no_sync() if left else nullcontext():
            time.sleep(pass_s)
            (model(torch.ones(width)).sum() * (dist.get_rank() + 1) / batches).backward()
    optimizer.step()
    return model.module.bias.grad[0].item()


dist.init_process_group("gloo")
print(os.environ.get("NCCL_SOCKET_IFNAME"), first_gradient(300, 64, 1 / 16))
gc.collect()
print(first_gradient(3000, 1, 0))
dist.barrier()
