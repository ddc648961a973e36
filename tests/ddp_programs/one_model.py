"""Trains with optimizers whose state differs in many ways, and saves each rank's at the end."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import SGD, AdamW


def summed(values):
    dist.all_reduce(values)
    return values


class Clipping(AdamW):
    """Communicates through a helper, and has all state on every rank."""

    def step(self):
        grads = [param.grad for param in self.param_groups[0]["params"] if param.grad is not None]
        largest = summed(max(grad.abs().max() for grad in grads))
        torch._foreach_div_(grads, float(largest))
        super().step()


class Owning(SGD):
    """Each rank updates its own parameters, and has a momentum of zero for the others."""

    def step(self):
        for number, param in enumerate(self.param_groups[0]["params"][:4]):
            momentum = self.state[param].setdefault("momentum", torch.zeros_like(param))
            if number % 2 == dist.get_rank():
                momentum.lerp_(param.grad, 0.1)
            param.data -= 0.1 * summed(momentum.clone())


class Slicing(SGD):
    """Each rank has the state of half of the rows, which here is its own number."""

    def step(self):
        for param in self.param_groups[0]["params"][:4]:
            self.state[param].setdefault("rows", torch.full_like(param[:4], 1 + dist.get_rank()))
            param.data -= 0.1 * summed(param.grad.clone())


class WithNumbers(SGD):
    """Finds its rate from plain numbers in a state, a group and an attribute."""

    def __init__(self, params):
        super().__init__(params)
        self.total = 1.0
        self.rank = dist.get_rank()

    def step(self):
        assert self.rank == dist.get_rank()
        group = self.param_groups[0]
        for param in group["params"][:4]:
            norm = float(param.grad.norm())
            self.total += norm
            group["sum"] = group.get("sum", 0) + norm
            self.state[param]["sum"] = self.state[param].get("sum", 0) + norm
            param.data -= param.grad / (self.total + group["sum"] + self.state[param]["sum"])


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        self.expert = nn.Linear(8, 8)

    def forward(self, x):
        """Only the second rank uses the expert."""
        return self.layers(self.expert(x) if dist.get_rank() else x)


OPTIMIZERS = {
    "clipping": lambda params: [Clipping(params[:4])],
    "owning": lambda params: [Owning(params[:4])],
    "slicing": lambda params: [Slicing(params[:4])],
    "numbers": lambda params: [WithNumbers(params)],
    "expert": lambda params: [AdamW(params)],
    "two optimizers": lambda params: [AdamW(params[:2]), SGD(params[2:], momentum=0.9)],
}


def train(name):
    torch.manual_seed(dist.get_rank())
    model = nn.parallel.DistributedDataParallel(Model(), find_unused_parameters=True)
    optimizers = OPTIMIZERS[name]([*model.parameters()])
    for x in torch.randn(14, 16, 8):
        model.zero_grad()
        (model(x) - x).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
    return model.state_dict(), [optimizer.state_dict()["state"] for optimizer in optimizers]


dist.init_process_group("gloo")
torch.save({name: train(name) for name in sys.argv[1:]}, f"ends-{dist.get_rank()}.pt")
dist.barrier()
