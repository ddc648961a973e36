"""torch's post-local SGD with DDP and its hook; only the import and the last flush differ.

    torchrun --nproc-per-node 4 examples/post_local_ddp.py

In the warm-up, DDP averages gradients among all workers, and afterwards within each pair of them.
From then on, all workers average their parameters every few steps. It runs on the CPU.
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from localsgd.torch import (
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    PostLocalSGDState,
    post_localSGD_hook,
)

EPOCHS = 3
WARMUP_STEPS = 20
PERIOD = 4

dist.init_process_group("gloo")
rank = dist.get_rank()
workers = dist.get_world_size()

# Put your data here. It is the same on all workers; the sampler divides it.
torch.manual_seed(0)
inputs = torch.randn(5120, 16)
labels = inputs[:, :4].argmax(dim=1)
dataset = TensorDataset(inputs[1024:], labels[1024:])
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=32, sampler=sampler)

# If your model has buffers, pass forward_sync_buffers=False (before torch 2.13,
# broadcast_buffers=False). Otherwise DDP sends those of rank 0 to all workers in every step.
model = DistributedDataParallel(nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 4)))

# On a cluster, a subgroup is usually one host. Here it is a pair, or else a single worker.
subgroup, _ = dist.new_subgroups(2 if workers > 2 and workers % 2 == 0 else 1)
state = PostLocalSGDState(process_group=None, subgroup=subgroup, start_localSGD_iter=WARMUP_STEPS)
model.register_comm_hook(state, post_localSGD_hook)

averager = PeriodicModelAverager(period=PERIOD, warmup_steps=WARMUP_STEPS)
inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = PostLocalSGDOptimizer(inner, averager)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    if rank == 0:
        with torch.no_grad():
            correct = model.module(inputs[:1024]).argmax(dim=1) == labels[:1024]
        print(f"epoch {epoch + 1}: accuracy {correct.float().mean():.1%}")

# Workers differ between rounds. torch's optimizer lacks this last average.
optimizer.flush()
if rank == 0:
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
