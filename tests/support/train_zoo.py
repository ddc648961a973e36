"""Trains models of the zoo, one after the other; each rank saves what happened in each training.

Arguments: "wrap" or "AutoSGD", the options of ``AutoSGD`` as JSON, "sgd" or "adam", the weight
decay, and the names of the models.
"""

import json
import logging
import sys
import warnings
from functools import partial
from logging.handlers import BufferingHandler
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from zoo_models import MODELS

from localsgd.torch import AutoSGD
from localsgd.torch.tuning.causes import Causes

# Five rounds, and a sixth that is still running at the end.
STEPS = 49
OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.05, momentum=0.9),
    "adam": partial(torch.optim.AdamW, lr=0.002),
}


def train(name):
    build, loss_of = MODELS[name]
    torch.manual_seed(0)
    model = build()
    params = [param for param in model.parameters() if param.requires_grad]
    optimizer = OPTIMIZERS[OPTIMIZER](params, weight_decay=float(DECAY))
    if WAY == "wrap":
        model = DistributedDataParallel(model)
    else:
        optimizer = AutoSGD(optimizer, model=model, **json.loads(OPTIONS))
    torch.manual_seed(1 + dist.get_rank())
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss_of(model).backward()
        optimizer.step()
    if WAY == "AutoSGD":
        optimizer.flush()
    return {
        "weights": torch.cat([param.detach().flatten() for param in params]),
        "gradients": torch.cat([param.grad.flatten() for param in params]),
    }


def observe(name):
    """Not every restart is logged, but each looks for its cause."""
    LOG.flush()
    counting = patch.object(Causes, "find", autospec=True, side_effect=Causes.find)
    with counting as find, warnings.catch_warnings(record=True) as caught:
        result = train(name)
    alarms = ["restart"] * find.call_count
    alarms += [record.getMessage() for record in LOG.buffer]
    alarms += [str(warning.message) for warning in caught]
    return {**result, "alarms": alarms}


WAY, OPTIONS, OPTIMIZER, DECAY, *NAMES = sys.argv[1:]
LOG = BufferingHandler(capacity=1000)
LOG.setLevel(logging.WARNING)
logging.getLogger("localsgd").addHandler(LOG)
dist.init_process_group("gloo")
torch.save({name: observe(name) for name in NAMES or MODELS}, f"zoo-{dist.get_rank()}.pt")
dist.barrier()
