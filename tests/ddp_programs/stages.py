"""Trainings in several stages; the argument names one."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def rates_of_stages():
    """For each stage, the learning rate of each step as a share of the program's.

    With a constant gradient, Adam moves a weight by its learning rate. Rounds move it, too.
    """

    def train(model, optimizer, steps=2):
        moves = []
        for _ in range(steps):
            before = model.module.weight[0, 0].item()
            optimizer.zero_grad()
            model(torch.ones(4)).sum().backward()
            optimizer.step()
            moves.append((before - model.module.weight[0, 0].item()) / 0.01)
        return moves

    def adam(model):
        return torch.optim.Adam(model.parameters(), 0.01)

    net = nn.Linear(4, 4)
    first = adam(net)
    rates = {"first": train(DistributedDataParallel(net), first)}
    model = DistributedDataParallel(net)
    first.state.clear()
    rates["first, new wrapper"] = train(model, first)
    rates["second"] = train(model, adam(net), steps=300)
    del model
    rates["third, new wrapper"] = train(DistributedDataParallel(net), adam(net))
    other = DistributedDataParallel(nn.Linear(4, 4))
    rates["other model"] = train(other, adam(other))
    return rates


def short_epochs():
    """The held-out losses of both ranks together and of one, with a new Adam in each epoch."""

    def train(wrapper):
        torch.manual_seed(1)
        teacher = nn.Sequential(nn.Linear(20, 40), nn.Tanh(), nn.Linear(40, 8, bias=False))
        net = nn.Sequential(nn.Linear(20, 80), nn.GELU(), nn.Linear(80, 8))
        held_out = torch.randn(4096, 20)

        def loss_of(model, x):
            return nn.functional.cross_entropy(model(x), teacher(3 * x).argmax(1))

        model = wrapper(net)
        torch.manual_seed(10 + dist.get_rank())
        for rate in torch.linspace(0.004, 0.0005, 8).tolist():
            optimizer = torch.optim.Adam(net.parameters(), rate)
            for x in torch.randn(32, 16, 20):
                optimizer.zero_grad()
                loss_of(model, x).backward()
                optimizer.step()
        return loss_of(net, held_out).item()

    return train(DistributedDataParallel), train(lambda net: net)


dist.init_process_group("gloo")
result = globals()[sys.argv[1]]()
if dist.get_rank() == 0:
    torch.save(result, "result.pt")
dist.barrier()
