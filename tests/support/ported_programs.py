"""Runs programs of ``ddp_programs/`` with ``AutoSGD`` or ``attach`` in the place of DDP.

Arguments: "AutoSGD" or "attach", the program's file without its ending, and its own arguments.
``SETTINGS`` may have those of ``AutoSGD`` as JSON. Each rank saves what the program would.
"""

import copy
import json
import os
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from localsgd.frameworks import attach
from localsgd.torch import AutoSGD

SETTINGS = json.loads(os.environ.get("SETTINGS", "null"))
METHOD = partial(AutoSGD, settings=SETTINGS, synchronous=False)
WRAPPERS = []


def prepared(net, optimizer, **options_of_ddp):
    if WAY == "AutoSGD":
        return net, METHOD(optimizer, model=net)
    accelerator = attach(import_module("accelerate").Accelerator(cpu=True), METHOD)
    return accelerator.prepare(net, optimizer)


class Wrapper(nn.Module):
    """Has what the habits use of DDP. An optimizer finds it by its parameters."""

    def __init__(self, module, **options_of_ddp):
        super().__init__()
        self.module = module
        WRAPPERS.append(self)
        for param in module.parameters():
            dist.broadcast(param.data, 0)

    def forward(self, x):
        return self.module(x)

    @staticmethod
    def port(kind, params, *arguments, **options):
        params = [*params]
        (wrapper,) = (it for it in WRAPPERS if {*params} <= {*it.parameters()})
        _, optimizer = prepared(wrapper.module, kind(params, *arguments, **options))
        method = getattr(optimizer, "optimizer", optimizer)
        vars(wrapper).update(no_sync=method.no_sync, join=method.uneven)
        return optimizer


def run_habits(habits, names):
    habits.DistributedDataParallel = Wrapper
    for kind in (torch.optim.SGD, torch.optim.Adam):
        setattr(torch.optim, kind.__name__, partial(Wrapper.port, kind))
    states = {}
    for name in names:
        print(f"== {name}", file=sys.stderr, flush=True)
        states[name] = copy.deepcopy(habits.HABITS[name]().state_dict())
    torch.save(states, f"states-{dist.get_rank()}.pt")


WAY, PROGRAM, *NAMES = sys.argv[1:]
sys.path.append(str(Path(__file__).parents[1] / "ddp_programs"))
dist.init_process_group("gloo")
program = import_module(PROGRAM)
if PROGRAM == "habits":
    run_habits(program, NAMES)
else:
    program.prepared = prepared
    torch.save(program.run_all(NAMES), f"figures-{dist.get_rank()}.pt")
dist.barrier()
