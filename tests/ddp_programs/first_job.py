"""A first job on GPUs, in one of the forms below; with a second argument, the same on the CPU."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from task import DATA, NET, batches, save
from torch.nn.functional import cross_entropy

sys.path.append(str(Path(__file__).parents[1]))
from support.accelerator import BACKEND, SIM, device_of

FORM, IS_ON_CPU = sys.argv[1], len(sys.argv) > 2
STEP_S = 0.0 if IS_ON_CPU else 0.02


def own_loop(device, **options):
    model = torch.nn.parallel.DistributedDataParallel(NET.to(device))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2, **options)
    for x, y in batches(range(3)):
        optimizer.zero_grad()
        loss = cross_entropy(model(x.to(device)), y.to(device))
        time.sleep(STEP_S)
        loss.backward()
        optimizer.step()


def trainer(device):
    from accelerate import DistributedType, PartialState
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = NET

        def forward(self, x, labels):
            time.sleep(STEP_S)
            return {"loss": cross_entropy(self.net(x), labels)}

    if SIM and not IS_ON_CPU:
        # accelerate knows only some vendors.
        PartialState._prepare_backend = lambda *_, **__: (BACKEND, DistributedType.MULTI_GPU)
        PartialState.set_device = lambda state: setattr(state, "device", device)
    options = {"learning_rate": 1e-2, "save_strategy": "no", "dataloader_pin_memory": False}
    arguments = TrainingArguments(
        "out", max_steps=56, use_cpu=IS_ON_CPU, report_to=[], disable_tqdm=True, **options
    )
    Trainer(Model(), arguments, train_dataset=[{"x": x, "labels": y} for x, y in DATA]).train()
    assert NET[0].weight.device == device


RANK = int(os.environ["RANK"])
# The two hosts are one machine, on which each rank needs its own device.
os.environ.update(LOCAL_RANK=str(RANK), LOCAL_WORLD_SIZE="4")
DEVICE = torch.device("cpu") if IS_ON_CPU else device_of(RANK)
if SIM:
    # An exact mean of the gradients takes as long as a step.
    SIM.configure(link_bytes_per_s=2704 / 0.02)
if IS_ON_CPU:
    dist.init_process_group("gloo")
else:
    dist.init_process_group(BACKEND, device_id=DEVICE if FORM == "device_id" else None)
if FORM == "trainer":
    trainer(DEVICE)
else:
    own_loop(DEVICE, **{"fused": True} if FORM == "fused" else {"foreach": False})
NET.cpu()
save(RANK)
dist.barrier()
