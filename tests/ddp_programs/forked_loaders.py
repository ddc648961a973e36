"""Trains on the CPU, and then on the GPU with loaders that free earlier trainings in a fork."""

import gc
import sys
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import localsgd.torch as ours

sys.path.append(str(Path(__file__).parents[1]))
from support.busy_training import Exact, assert_same_bits, batches_for, train, weights_of

METHODS = [
    partial(ours.StreamingDiLoCo, period=4, fragments=2),
    partial(ours.AutoSGD, settings={}),
    partial(ours.DiLoCo, period=3, warmup_steps=3),
]


def trained(method, device):
    model = Exact().to(device)
    optimizer = method(torch.optim.SGD(model.parameters(), lr=0.25), model=model)
    batches = batches_for(model, dist.get_rank())
    loader = DataLoader(
        range(5),
        num_workers=1,
        multiprocessing_context="fork",
        worker_init_fn=lambda _: gc.collect(),
        pin_memory=device != "cpu",
    )
    for _ in range(2):
        train(model, optimizer, batches, map(int, loader))
    optimizer.flush()
    return weights_of(model)


dist.init_process_group("gloo")
gc.disable()
train(model := Exact(), torch.optim.SGD(model.parameters()), batches_for(model, 0), [0])
torch_needs_context = torch._C._cuda_hasPrimaryContext(0)
on_cpu = [trained(method, "cpu") for method in METHODS]
assert torch._C._cuda_hasPrimaryContext(0) == torch_needs_context
assert_same_bits([trained(method, "cuda") for method in METHODS], on_cpu)
dist.barrier()
