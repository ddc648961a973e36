"""Programs whose gradients must stay exact, and some that may be rounded.

Runs those that its arguments name, or all, and saves for each the last gradient of a matrix.
"""

import gc
import sys
from functools import partial, update_wrapper
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

sys.path.append(str(Path(__file__).parents[1]))
from support.rounded_gradients import gradient_of


def summing(state, bucket):
    future = dist.all_reduce(bucket.buffer(), async_op=True).get_future()
    return future.then(lambda done: done.value()[0])


def partial_of(hook):
    """DDP needs the name of a hook."""
    return update_wrapper(partial(hook), hook)


def train(hook=None, hook_step=0, kind=torch.optim.SGD):
    net = nn.Embedding(40, 37)
    model = DistributedDataParallel(net)
    optimizer = kind(net.parameters(), 0.01)

    def closure():
        optimizer.zero_grad()
        model(torch.arange(40)).backward(torch.tensor(gradient_of(dist.get_rank())))
        return 0.0

    for step in range(4):
        if hook is not None and step == hook_step:
            model.register_comm_hook(None, hook)
        optimizer.step(closure)
    return net.weight.grad


def pass_after_step():
    """As a GAN's generator adds to the critic's used gradients, which is no accumulation."""
    model = DistributedDataParallel(net := nn.Embedding(40, 37))
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    for after_pass in (optimizer.step, optimizer.zero_grad, optimizer.step):
        model(torch.arange(40)).backward(torch.tensor(gradient_of(dist.get_rank())))
        after_pass()
    return net.weight.grad


PROGRAMS = {
    "pass after step": pass_after_step,
    "plain": train,
    "lbfgs": partial(train, kind=torch.optim.LBFGS),
    "hook of torch": partial(
        train, default_hooks.fp16_compress_wrapper(default_hooks.allreduce_hook)
    ),
    "own hook": partial(train, summing),
    "partial hook of torch": partial(train, partial_of(default_hooks.allreduce_hook)),
    "partial own hook": partial(train, partial_of(summing)),
    "late own hook": partial(train, summing, 2),
    "own hook in torch's": partial(train, default_hooks.fp16_compress_wrapper(summing)),
}
dist.init_process_group("gloo")
# Each new training collects garbage.
gc.freeze()
results = {name: PROGRAMS[name]() for name in sys.argv[1:] or PROGRAMS}
torch.save(results, f"result-{dist.get_rank()}.pt")
dist.barrier()
