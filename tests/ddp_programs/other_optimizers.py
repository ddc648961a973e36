"""Trains with optimizers that cannot take local steps, and saves each rank's weights.

Each rank sees half of the inputs, so only the other can teach it the rest.
"""

import signal
import sys

import fsdp_on_cpu  # noqa: F401
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import distribute_tensor
from torch.optim import SGD, Optimizer

RATE = 4.0


class ByHand:
    def __init__(self, params):
        self.params = params

    def step(self):
        for param in self.params:
            param.data -= RATE * param.grad


class Masters(SGD):
    def step(self):
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master", param.detach().double())
            param.data.copy_(master.sub_(RATE * param.grad))


class SlowWeights(Optimizer):
    """torch does not know of it, and it has its copy only from the fifth step on."""

    def __init__(self, params):
        self.fast = SGD(params, 2 * RATE)
        self.param_groups = self.fast.param_groups
        self.steps = 0
        self.slow = {}

    def step(self):
        self.fast.step()
        self.steps += 1
        for number, param in enumerate(() if self.steps % 5 else self.param_groups[0]["params"]):
            self.slow[number] = (self.slow.get(number, param.data) + param.data) / 2
            param.data.copy_(self.slow[number])


class Scattering(SGD):
    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            whole = RATE * param.grad.full_tensor()
            param -= distribute_tensor(whole, param.device_mesh, param.placements)


OPTIMIZERS = {
    "SGD": lambda params: SGD(params, RATE),
    "by hand": ByHand,
    "ZeRO": lambda params: ZeroRedundancyOptimizer(params, SGD, lr=RATE),
    "masters": Masters,
    "slow weights": SlowWeights,
    "scattering": Scattering,
}


def train(name):
    torch.manual_seed(0)
    layer = nn.Linear(32, 32)
    model = (
        fully_shard(layer) if name == "scattering" else nn.parallel.DistributedDataParallel(layer)
    )
    optimizer = OPTIMIZERS[name]([*model.parameters()])
    torch.manual_seed(1 + dist.get_rank())
    is_seen = torch.arange(32) // 16 == 2 * dist.get_rank() // dist.get_world_size()
    for x in torch.randn(48, 64, 32) * is_seen:
        model.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()
    return (layer.weight.full_tensor() if name == "scattering" else layer.weight).detach()


dist.init_process_group("gloo")
signal.signal(signal.SIGUSR1, print)
ends = {name: train(name) for name in sys.argv[1:]}
ends["wakeup descriptor"] = signal.set_wakeup_fd(-1)
torch.save(ends, f"ends-{dist.get_rank()}.pt")
dist.barrier()
