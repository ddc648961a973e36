"""Runs the named habits on the CPU and on the tests' accelerator; rank 1 saves both states."""

import os
import sys
from pathlib import Path

import habits
import interventions
import torch
import torch.distributed as dist

sys.path.append(str(Path(__file__).parents[1]))
from support.accelerator import BACKEND, KIND, device_of

dist.init_process_group(f"cpu:gloo,{KIND}:{BACKEND}")
network, batches, states = habits.network, habits.batches, []
for device in ("cpu", device_of(dist.get_rank())):
    habits.network = lambda *given, to=device: network(*given).to(to)
    habits.batches = lambda *given, to=device: ((x.to(to), y.to(to)) for x, y in batches(*given))
    models = {name: habits.HABITS[name]() for name in sys.argv[1:]}
    states.append({name: model.cpu().state_dict() for name, model in models.items()})
    if "period" in os.environ["LOCALSGD_WRAP"]:
        interventions.DEVICE = device
        found = interventions.run_all(["checkpoint_after_spike", "pruned_zeros", "nan_on_one_host"])
        states[-1]["errors"] = torch.tensor([it["error"] for it in found.values()])
dist.barrier()
if dist.get_rank():
    torch.save(states, "result.pt")
