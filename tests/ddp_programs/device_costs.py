"""Counts what a step copies and waits for on the simulated device, and replays a graph."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist

sys.path.append(str(Path(__file__).parents[1]))
from support.accelerator import BACKEND, KIND, SIM, device_of

MODULE = torch.get_device_module(KIND)
dist.init_process_group(BACKEND)
rank, received, receive = dist.get_rank(), [], dist.ProcessGroupGloo.recv
dist.ProcessGroupGloo.recv = lambda *given: (received.append(1), receive(*given))[1]
torch.accelerator.set_device_index((device := device_of(rank)).index)
layer = torch.nn.Linear(512, 512, bias=False).to(device)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer, x = torch.optim.SGD(model.parameters(), 0.01), torch.ones(2, 512, device=device)
for step in range(1, 21):
    received.clear()
    with SIM.counting() as used:
        optimizer.zero_grad()
        (loss := model(x).mean()).backward()
        optimizer.step()
    if step == 5:
        found = {name: used[name] for name in ("to_host", "to_device", "syncs")}
        found.update(messages=len(received), pinned=SIM.counters()["pinned"] / layer.weight.nbytes)
    if step == 8:
        found.update(messages_of_step_8=len(received))
    dist.all_reduce(loss.detach())
# The device only claims to capture, and a replay is a write to the same gradient.
MODULE.is_current_stream_capturing = lambda: True
model(x).mean().backward()
MODULE.is_current_stream_capturing = lambda: False
for _ in range(2):
    layer.weight.grad.fill_(rank + 1.0)
    optimizer.step()
torch.save({**found, "replayed": layer.weight.grad[0, 0].item()}, f"costs-{rank}.pt")
dist.barrier()
