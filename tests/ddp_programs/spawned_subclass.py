"""mp.spawn, a subclass of DDP, two wrappers with one optimizer, and an unused layer."""

import os

import torch
import torch.distributed as dist
from task import NET, batches, save


class Wrapper(torch.nn.parallel.DistributedDataParallel):
    def __init__(self, module):
        super().__init__(module, find_unused_parameters=True)


def work(rank):
    dist.init_process_group(
        "gloo", init_method=f"file://{os.getcwd()}/meet", rank=rank, world_size=2
    )
    NET[2].unused = torch.nn.Linear(2, 2)
    body, head = Wrapper(NET[:2]), Wrapper(NET[2])
    optimizer = torch.optim.SGD([*body.parameters(), *head.parameters()], 0.05, momentum=0.9)
    for x, y in batches(range(4)):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(head(body(x)), y).backward()
        optimizer.step()
    save(rank)


if __name__ == "__main__":
    torch.multiprocessing.spawn(work, nprocs=2)
