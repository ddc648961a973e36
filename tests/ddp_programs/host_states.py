"""Small trainings whose ranks save what must be equal; the argument names one."""

import sys
import time
from copy import deepcopy

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import debugging_hooks, default_hooks
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as post_local
from torch.distributed.nn import all_gather
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
RANK = dist.get_rank()
layer = torch.nn.Linear(4, 4)
layer.register_buffer("queue", torch.zeros(2))
optimizer = torch.optim.AdamW(layer.parameters())


def step(model):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def changes_a_buffer(model):
    """The buffer after each step."""
    values = []
    for _ in range(8):
        layer.queue += 1 + 9 * RANK
        step(model)
        values.append(int(layer.queue[0]))
    return values


def resumes(model):
    """Each host has the moments of its own checkpoint of step 5."""
    for param in layer.parameters():
        moments = {name: torch.rand_like(param) for name in ("exp_avg", "exp_avg_sq")}
        optimizer.state[param] = {"step": torch.tensor(5.0), "rank": torch.tensor(RANK), **moments}
    for _ in range(20):
        step(model)
    return [layer.state_dict(), optimizer.state_dict()["state"]]


def resumes_with_own_hooks(model):
    """The state after a hook that comes late, one that comes early, and one that sends nothing."""
    states = []
    step(model)
    for hook in (*[default_hooks.allreduce_hook] * 2, debugging_hooks.noop_hook):
        model.register_comm_hook(hook, lambda hook, bucket: hook(None, bucket))
        states.append(deepcopy(resumes(model)))
        renew()
        model = DistributedDataParallel(layer)
    return states


class OwnSGD(torch.optim.SGD):
    pass


def marks_with_own_hooks(model):
    """Each rank marks a state or a weight with its number; returns the marks after a pass."""

    def hooked(hook=default_hooks.allreduce_hook, kind=torch.optim.SGD, owned=0, rows=4):
        layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
        model = DistributedDataParallel(layers)
        model.register_comm_hook(hook, lambda hook, bucket: hook(None, bucket))
        model.optimizer = kind([layers[owned].weight])
        model.mark = torch.full((rows, 4), 1.0 + RANK)
        model.optimizer.state[layers[owned].weight]["mark"] = model.mark
        return model

    def mark_after_pass(model):
        model(torch.randn(8, 4)).sum().backward()
        return int(model.mark[0, 0]) - 1

    marks = {
        "whole state": mark_after_pass(hooked(kind=OwnSGD)),
        "sliced state": mark_after_pass(hooked(kind=OwnSGD, rows=2)),
        "own parameters": mark_after_pass(hooked(owned=RANK)),
    }
    for hook in (default_hooks.allreduce_hook, debugging_hooks.noop_hook):
        with (model := hooked(hook)).join():
            marks[f"join with {hook.__name__}"] = mark_after_pass(model)
    with (model := hooked()).join():
        if RANK:
            marks["only rank with data"] = mark_after_pass(model)

    model = hooked(debugging_hooks.noop_hook)
    loss = model(torch.randn(8, 4)).sum()
    torch.ones(1, requires_grad=True).backward()
    loss.backward()
    marks["another pass first"] = mark_after_pass(model)

    with (model := hooked()).no_sync():
        mark_after_pass(model)
    model.mark = model.module[0].weight.data.fill_(1 + RANK)
    marks["perturbed weights"] = mark_after_pass(model)
    return marks


def gaps_with_own_hooks(model):
    """By how much the ranks' weights differ after a step of SGD, which has no state."""

    def gap(loaded=None, noise=0.0, state=None):
        net = torch.nn.Sequential(torch.nn.Linear(4, 4, bias=False))
        model = DistributedDataParallel(net)
        if loaded is not None:
            net[0].load_state_dict({"weight": torch.full((4, 4), loaded)})
        hook = default_hooks.allreduce_hook if state is None else post_local.post_localSGD_hook
        model.register_comm_hook(state, lambda state, bucket: hook(state, bucket))
        sgd = torch.optim.SGD(net.parameters())
        weight = net[0].weight.data
        weight += noise
        model(torch.randn(8, 4)).sum().backward()
        weight -= noise
        sgd.step()
        first, second = all_gather(weight)
        return round((first - second).abs().max().item(), 4)

    later_local = post_local.PostLocalSGDState(None, None, start_localSGD_iter=5)
    return {
        "noise": gap(noise=RANK),
        "one checkpoint and noise": gap(loaded=1.0, noise=RANK),
        "two checkpoints": gap(loaded=1.0 + RANK),
        "only rank 0 loads": gap(loaded=None if RANK else 1.0),
        "post-local SGD": gap(loaded=1.0 + RANK, state=later_local),
    }


def renew():
    global layer, optimizer
    layer = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(layer.parameters())


def ends_early(model):
    for _ in range(7):
        step(model)
    return layer.weight


def gathers_gradients(model):
    """Rank 0 waits for a collective in the backward pass."""
    for _ in range(12):
        loss = torch.cat(all_gather(model(torch.randn(8, 4)))).square().mean()
        time.sleep(0.3 * RANK)
        loss.backward()
        optimizer.step()


wrapper = DistributedDataParallel(layer)
torch.save(globals()[sys.argv[1]](wrapper), f"result{'-1' * RANK}.pt")
dist.barrier()
