"""Counts the bytes per parameter that two steps copy, and that the host has gained since step 1.

The argument is the width of the layers. Memory of the simulated device is left out.
"""

import sys
import zlib
from pathlib import Path

import torch
import torch.distributed as dist

sys.path.append(str(Path(__file__).parents[1]))
from support.accelerator import BACKEND, SIM, device_of


def host_bytes():
    text = Path("/proc/self/smaps_rollup").read_text()
    own = sum(int(text.partition(it)[2].split()[0]) for it in ("Pss_Anon:", "Pss_Shmem:"))
    return 1024 * own - torch.accelerator.memory_allocated()


def train(steps):
    for _ in range(steps):
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
    torch.accelerator.synchronize()


dist.init_process_group(BACKEND)
rank, width = dist.get_rank(), int(sys.argv[1])
torch.accelerator.set_device_index((device := device_of(rank)).index)
torch.manual_seed(0)
layers = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(4))).to(device)
model, count = torch.nn.parallel.DistributedDataParallel(layers), 4 * width * (width + 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
x = torch.full((1, width), rank + 1.0, device=device)
train(1)
before = host_bytes()
train(3)
# Waits for the round in the background.
(barrier := sys.modules["localsgd.wrap.ranks"].world().barrier)()
with SIM.counting() as used:
    train(2)
    barrier()
found = {way: used[way] / count for way in ("to_host", "to_device")}
found["pinned"] = SIM.counters()["pinned"] / count
found["memory"] = (host_bytes() - before) / count
found["digest"] = [zlib.crc32(it.detach().cpu().numpy()) for it in layers.parameters()]
torch.save(found, f"costs-{rank}.pt")
dist.barrier()
