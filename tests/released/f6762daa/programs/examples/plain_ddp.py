"""An ordinary DDP program for torchrun, which resumes if stopped. Only rank 0 uses its disk."""

import os
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

STEPS, SAVE_EVERY, BATCH_SIZE = 300, 100, 1024

has_gpu = torch.cuda.is_available()
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if has_gpu else "cpu")
if has_gpu:
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if has_gpu else "gloo")
rank, size = dist.get_rank(), dist.get_world_size()


def batch(seed: int, count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Put your data here. The label says which of the first 10 inputs is farthest from zero."""
    inputs = torch.randn(count, 64, generator=torch.Generator().manual_seed(seed)).to(device)
    return inputs, inputs[:, :10].abs().argmax(dim=1)


torch.manual_seed(0)
layers = nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10)
model = nn.Sequential(*layers).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

# Rank 0 reads the checkpoint, and sends it to the others.
found = [None]
if rank == 0 and os.path.exists("checkpoint.pt"):
    found = [torch.load("checkpoint.pt", map_location="cpu")]
dist.broadcast_object_list(found)
checkpoint, done = found[0], 0
if checkpoint is not None:
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    done = checkpoint["step"]
    print(f"rank {rank} resumes after step {done}")

ddp = DistributedDataParallel(model)
begin_s = time.monotonic()
for step in range(done + 1, STEPS + 1):
    inputs, labels = batch(step * size + rank, BATCH_SIZE)
    optimizer.param_groups[0]["lr"] = 3e-3 * (1 - (step - 1) / STEPS)
    optimizer.zero_grad()
    nn.functional.cross_entropy(ddp(inputs), labels).backward()
    optimizer.step()
    if rank == 0 and step % SAVE_EVERY == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        # A kill while writing must not destroy the last checkpoint.
        torch.save(state, "checkpoint.tmp")
        os.replace("checkpoint.tmp", "checkpoint.pt")
        inputs, labels = batch(0, 4096)
        with torch.no_grad():
            accuracy = (model(inputs).argmax(dim=1) == labels).float().mean()
        print(f"step {step}: accuracy {accuracy:.1%} after {time.monotonic() - begin_s:.1f} s")

if rank == 0:
    torch.save(model.state_dict(), "model.pt")
    print("saved model.pt")
del ddp  # DDP over gloo can deadlock at exit if it outlives its group
dist.destroy_process_group()
