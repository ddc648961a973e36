"""Rare uses of DDP and FSDP, in which a step of rank r alone adds r + 1 to a weight.

The arguments name the programs. Each rank saves what they return.
"""

import gc
import sys
from contextlib import suppress

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.optim import ZeroRedundancyOptimizer, _apply_optimizer_in_backward
from torch.distributed.tensor import DTensor, Shard
from torch.nn.parallel.distributed import DistributedDataParallel, _MixedPrecision


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(2))
        self.bias = nn.Parameter(torch.zeros(2))

    def forward(self, factor):
        return -factor * (self.weight + self.bias).sum()


class OwnSGD(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 1.0})

    def step(self, closure=None):
        if closure is not None:
            closure()
        with torch.no_grad():
            for param in self.param_groups[0]["params"]:
                param -= self.param_groups[0]["lr"] * param.grad


def sgd(model):
    return torch.optim.SGD(model.parameters(), 1.0)


def weight_of(model):
    return model.module.weight[0].item()


def train(model, optimizer, steps=3):
    for _ in range(steps):
        model(RANK + 1).backward()
        optimizer.step()
        optimizer.zero_grad()
    return weight_of(model)


def plain(net=None, **options):
    model = DistributedDataParallel(net or Net(), **options)
    return train(model, sgd(model))


def parameters_in_groups():
    class Grouped(Net):
        def parameters(self, recurse=True):
            return [{"params": [self.weight]}, {"params": [self.bias], "lr": 0.5}]

    model = DistributedDataParallel(Grouped())
    optimizer = sgd(model.module)
    model.module.load_state_dict(Net().state_dict())
    return train(model, optimizer)


def post_local(averager):
    model = DistributedDataParallel(Net())
    optimizer = sgd(model)
    for _ in range(3):
        optimizer.zero_grad()
        model(RANK + 1).backward()
        optimizer.step()
        averager.average_parameters(model.parameters())
    return weight_of(model)


def averager_of_torch():
    return post_local(PeriodicModelAverager(2))


def averager_of_localsgd():
    import localsgd.torch

    return post_local(localsgd.torch.PeriodicModelAverager(2))


# Wrappers that are left to torch


def mixed_precision():
    """The constructor's option needs the streams of a GPU."""
    model = DistributedDataParallel(Net())
    model.mixed_precision = _MixedPrecision()
    return train(model, sgd(model))


def delayed_all_reduce():
    net = Net()
    # torch does not wait for this average, so the bias is not compared.
    delayed = [("bias", net.bias)]
    return plain(net, delay_all_reduce_named_params=delayed, param_to_hook_all_reduce=net.weight)


def sharded_parameter():
    net = Net()
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    net.table = nn.Parameter(DTensor.from_local(torch.zeros(2), mesh, [Shard(0)]), False)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["table"])
    return plain(net)


def python_reducer():
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        return plain()


def buffer_hook():
    model = DistributedDataParallel(Net())
    model._register_buffer_comm_hook(None, lambda state, buffers: None)
    return train(model, sgd(model))


def optimizer_in_backward():
    """DDP's own hook for such steps needs a GPU, so here the program takes them."""
    model = DistributedDataParallel(Net())
    _apply_optimizer_in_backward(torch.optim.SGD, model.parameters(), {}, register_hook=False)
    model._setup_in_backward_optimizers = lambda: None
    return train(model, sgd(model))


def join_of_two_models():
    models = [DistributedDataParallel(Net()) for _ in range(2)]
    optimizers = [sgd(model) for model in models]
    with Join(models):
        for _ in range(3):
            for model, optimizer in zip(models, optimizers, strict=True):
                weight = train(model, optimizer, 1)
    return weight


def first_optimizer_in_join():
    model = DistributedDataParallel(Net())
    with model.join():
        return train(model, sgd(model))


def zero_after_local_pass():
    model = DistributedDataParallel(Net())
    first = sgd(model)
    train(model, first, 2)
    model(RANK + 1).backward()
    ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=1.0).step()
    return weight_of(model)


def hook_without_optimizer():
    def summing(state, bucket):
        future = dist.all_reduce(bucket.buffer(), async_op=True).get_future()
        return future.then(lambda done: done.value()[0])

    model = DistributedDataParallel(net := Net())
    model.register_comm_hook(None, summing)
    for _ in range(3):
        model(RANK + 1).backward()
        net.weight.data -= net.weight.grad
        model.zero_grad()
    return weight_of(model)


# Local steps


def join_that_throws():
    model = DistributedDataParallel(Net())
    optimizer = sgd(model)
    join = model.join(divide_by_initial_world_size=False, throw_on_early_termination=True)
    with suppress(RuntimeError), join:
        train(model, optimizer, 3 + RANK)
    return weight_of(model)


def private_group():
    model = DistributedDataParallel(Net())
    private = nn.Parameter(torch.zeros(()))
    optimizer = sgd(model)
    optimizer.add_param_group({"params": [private]})
    (-private).backward()
    return train(model, optimizer, 1), private.item()


def disabled_scaler():
    model = DistributedDataParallel(Net())
    optimizer = sgd(model)
    scaler = torch.amp.GradScaler("cpu", enabled=False)
    for _ in range(5):
        scaler.scale(model(RANK + 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return weight_of(model)


def closure_that_communicates():
    model = DistributedDataParallel(Net())
    optimizer = OwnSGD(model.parameters())

    def closure():
        optimizer.zero_grad()
        model(RANK + 1).backward()
        dist.all_reduce(torch.ones(1))

    for _ in range(5):
        optimizer.step(closure)
    return weight_of(model)


def nan_in_first_pass():
    """The second host skips that step."""
    model = DistributedDataParallel(Net())
    optimizer = sgd(model)
    model(torch.nan if RANK == 2 else RANK + 1).backward()
    if RANK != 2:
        optimizer.step()
    optimizer.zero_grad()
    return train(model, optimizer)


def resumed_from_nan():
    net = Net()
    net.weight.data.fill_(torch.nan)
    model = DistributedDataParallel(net)
    optimizer = sgd(model)
    (model(1) ** 2).backward()
    optimizer.step()


def resumed_from_nan_with_a_scaler():
    net = Net()
    net.weight.data.fill_(torch.nan)
    model = DistributedDataParallel(net)
    optimizer = sgd(model)
    scaler = torch.amp.GradScaler("cpu")
    for _ in range(3):
        optimizer.zero_grad()
        scaler.scale(model(1) ** 2).backward()
        scaler.step(optimizer)
        scaler.update()


def unused_nan():
    net = Net()
    net.placeholder = nn.Parameter(torch.full((2,), torch.nan))
    model = DistributedDataParallel(net, find_unused_parameters=True)
    return train(model, sgd(model))


def write_after_skipped_round():
    model = DistributedDataParallel(net := Net())
    optimizer = sgd(model)
    train(model, optimizer)
    model(RANK + 1).backward()
    optimizer.zero_grad()
    net.weight.data.fill_(100)
    return train(model, optimizer, 1)


def join_while_rounds_pause():
    """All ranks have NaN in a round, and then load other weights."""
    model = DistributedDataParallel(net := Net())
    optimizer = sgd(model)
    train(model, optimizer, 1)
    net.weight.data.fill_(torch.nan)
    train(model, optimizer)
    with model.join():
        net.weight.data.fill_(RANK)
    return weight_of(model)


# FSDP2


def sharded():
    from torch.distributed.fsdp import fully_shard

    return fully_shard(Net())


def divide_factor():
    model = sharded()
    model.set_gradient_divide_factor(8.0)
    # gloo cannot multiply while it sums.
    model.set_force_sum_reduction_for_comms(True)
    model(RANK + 1).backward()
    return -model.weight.grad.to_local().item()


def own_optimizer_on_shards():
    model = sharded()
    optimizer = OwnSGD(model.parameters())
    for _ in range(4):
        optimizer.zero_grad()
        model(RANK + 1).backward()
        optimizer.step()
    return -model.weight.grad.to_local().item()


dist.init_process_group("gloo")
RANK = dist.get_rank()
# Each new training collects garbage.
gc.freeze()
torch.save({name: globals()[name]() for name in sys.argv[1:]}, f"result-{RANK}.pt")
dist.barrier()
