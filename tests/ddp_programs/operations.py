"""Counts the operations of torch that ``optimizer.step()`` has beyond those of a plain optimizer.

On a GPU each is a kernel that the training thread must launch. The arguments are the steps before
counting, and those that are counted. With a third, the safeguards treat the CPU like a GPU.
"""

import sys
from importlib import import_module

import torch
import torch.distributed as dist
from torch import nn
from torch.autograd.profiler import profile

NO_KERNELS = [
    "view",
    "slice",
    "select",
    "unsqueeze",
    "detach",
    "reshape",
    "as_strided",
    "empty",
    "::to",
    "unbind",
    "split",
]


def kernels_in(events):
    """The outermost operations. The profiler's own list of events takes far longer to make."""
    count = 0
    for event in events:
        if not event.name.startswith("aten::"):
            count += kernels_in(event.children)
        elif not any(word in event.name for word in NO_KERNELS):
            count += 1
    return count


def mean_operations(wrap, skipped, counted):
    model = wrap(nn.Sequential(*(nn.Linear(64, 64) for _ in range(12))))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    count = 0
    for step in range(skipped + counted):
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        with profile(enabled=step >= skipped) as profiler:
            optimizer.step()
        if step >= skipped:
            count += kernels_in(profiler.kineto_results.experimental_event_tree())
    return count / counted


if sys.argv[3:]:
    import_module("localsgd.torch.inspection.sampling").is_readable = lambda tensor: False
dist.init_process_group("gloo")
plain = mean_operations(lambda model: model, 1, 1)
wrapped = mean_operations(nn.parallel.DistributedDataParallel, *map(int, sys.argv[1:3]))
torch.save(wrapped - plain, f"result-{dist.get_rank()}.pt")
dist.barrier()
