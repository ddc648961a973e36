"""Records each step's gradients, whose mean tells which ranks have taken part in it.

The hosts use their weights in different orders, so their reducers order their buckets differently.
With an argument, the model is on the tests' accelerator.
"""

import copy
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from task import is_on_first_host
from torch import nn
from torch.nn.parallel import DistributedDataParallel

STEPS, OPTIONS = 18, ("find_unused_parameters", "static_graph", "gradient_as_bucket_view")


class Net(nn.Module):
    def __init__(self, has_unused):
        super().__init__()
        self.a, self.b = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(3))
        self.unused = nn.Parameter(torch.ones(3), has_unused)
        self.register_buffer("count", torch.zeros(1))

    def forward(self, x):
        terms = [(self.a, 1), (self.b, 16)][:: 1 if is_on_first_host() else -1]
        return sum((weight * factor * x).sum() for weight, factor in terms)


def gradients(option, is_forward_early):
    """An early forward pass comes before the step of the last batch, and so before a switch."""
    net, x, found = Net(option in OPTIONS[:2]).to(DEVICE), dist.get_rank() + 1.0, []
    model = DistributedDataParallel(net, **{option: True})
    optimizer, loss = torch.optim.SGD(net.parameters(), 0.01), model(x)
    for step in range(STEPS):
        loss.backward()
        found.append([net.a.grad[0].item(), net.b.grad[0].item() / 16])
        assert net.unused.grad is None and model.process_group is dist.group.WORLD
        early = model(x) if is_forward_early else None
        optimizer.step(), optimizer.zero_grad()
        if step == 7 and DEVICE == "cpu":
            copy.deepcopy(model)
        loss = model(x) if early is None else early
    return found


if sys.argv[1:]:
    sys.path.append(str(Path(__file__).parents[1]))
    from support.accelerator import BACKEND, device_of

    dist.init_process_group(BACKEND)
    DEVICE = device_of(dist.get_rank())
    torch.accelerator.set_device_index(DEVICE.index)
else:
    dist.init_process_group("gloo")
    DEVICE = "cpu"
FOUND = {(it, early): gradients(it, early) for it in OPTIONS for early in (False, True)}
torch.save(FOUND, f"gradients-{dist.get_rank()}.pt")
dist.barrier()
