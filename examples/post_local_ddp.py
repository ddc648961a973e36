"""torch's post-local SGD under mpirun, with BatchNorm, validation, the best model and resuming.

    mpirun -n 4 python examples/post_local_ddp.py

In the warm-up, DDP averages gradients among all workers. Afterwards the workers of each host
average their parameters every 2 steps, and all workers every 8. Stop it, and start it again: it
continues from the folder ``checkpoints``. It runs on the CPU.
"""

import math

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from localsgd.torch import (
    Checkpoints,
    HierarchicalModelAverager,
    PostLocalSGDOptimizer,
    PostLocalSGDState,
    ShardSampler,
    every,
    post_localSGD_hook,
)

EPOCHS = 4
WARMUP_STEPS = 20

# The processes of a DataLoader with num_workers import this file, too.
if __name__ == "__main__":
    dist.init_process_group("gloo", init_method="localsgd://")  # with the ranks of the launcher
    rank = dist.get_rank()

    # Put your data here. It is the same on all workers; the sampler divides it.
    torch.manual_seed(0)
    inputs = torch.randn(5120, 16)
    labels = inputs[:, :4].argmax(dim=1)
    dataset = TensorDataset(inputs[1024:], labels[1024:])
    sampler = ShardSampler(len(dataset), batch_size=32)  # per worker; it resumes within an epoch
    loader = DataLoader(dataset, batch_sampler=sampler)

    net = nn.Sequential(
        nn.Linear(16, 64, bias=False), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 4)
    )
    # Otherwise DDP sends the buffers in each step. Before torch 2.13: broadcast_buffers=False.
    model = DistributedDataParallel(net, forward_sync_buffers=False)
    state = PostLocalSGDState(None, None, WARMUP_STEPS, post_local_gradient_allreduce=False)
    model.register_comm_hook(state, post_localSGD_hook)

    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    averager = HierarchicalModelAverager({2: "host", 8: "world"}, warmup_steps=WARMUP_STEPS)
    optimizer = PostLocalSGDOptimizer(inner, averager)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(inner, EPOCHS)

    best = {"loss": math.inf}
    parts = {
        "model": net,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "sampler": sampler,
        "best": best,
        "dropout": torch.default_generator,
    }
    with Checkpoints("checkpoints", parts, when=every(50)) as saves:
        saves.load()  # does nothing in the first run
        for epoch in range(sampler.epoch, EPOCHS):
            model.train()
            for x, y in loader:
                optimizer.zero_grad()
                cross_entropy(model(x), y).backward()
                optimizer.step()
                saves.after(averager.step)
            scheduler.step()

            optimizer.flush()  # now all workers have the same parameters and statistics
            model.eval()
            with torch.no_grad():
                loss = cross_entropy(net(inputs[:1024]), labels[:1024]).item()
            if rank == 0:
                print(f"epoch {epoch + 1}: validation loss {loss:.4f}")
            if loss < best["loss"]:
                best["loss"] = loss
                if rank == 0:
                    torch.save(net.state_dict(), "best.pt")
    dist.destroy_process_group()
