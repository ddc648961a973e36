"""Programs that rely on DDP's equal weights. Each rank saves what the named ones return."""

import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
RANK, SIZE = dist.get_rank(), dist.get_world_size()
OWN = torch.Generator().manual_seed(1 + RANK)


def noise(*shape):
    return torch.randn(*shape, generator=OWN)


def descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def stops_early():
    """The epoch after which this rank's own validation loss has risen."""
    model, teacher, held_out = nn.Linear(32, 32), torch.randn(32, 32) / 6, torch.randn(256, 32)
    ddp, optimizer = DistributedDataParallel(model), torch.optim.AdamW(model.parameters(), 0.02)
    losses = [float("inf")]
    while len(losses) < 2 or losses[-1] < losses[-2]:
        for x in noise(10, 8, 32):
            descend(optimizer, mse_loss(ddp(x), x @ teacher + noise(8, 32)))
        with torch.no_grad():
            losses.append(mse_loss(model(held_out), held_out @ teacher).item())
    dist.barrier()
    return losses


def has_own_classes():
    """The held-out loss, and that of one process that has got all batches."""
    centers = 0.6 * torch.randn(2 * SIZE, 32)
    labels = torch.arange(32 * SIZE) // 16
    *batches, held_out = centers[labels] + torch.randn(121, len(labels), 32)

    def final_loss(wrap, rows):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 2 * SIZE))
        wrapped, optimizer = wrap(model), torch.optim.AdamW(model.parameters(), 3e-3)
        for x in batches:
            descend(optimizer, cross_entropy(wrapped(x[rows]), labels[rows]))
        return cross_entropy(model(held_out), labels).item()

    own_rows = slice(32 * RANK, 32 * (RANK + 1))
    return final_loss(DistributedDataParallel, own_rows), final_loss(lambda net: net, slice(None))


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.zeros(32, 32), requires_grad=False)
        self.down = nn.Parameter(torch.randn(32, 4) / 6)
        self.up = nn.Parameter(torch.zeros(4, 32))

    def forward(self, x):
        return x @ (self.base + self.down @ self.up)


def merges_adapters():
    """The frozen weight."""
    model, teacher = Adapted(), torch.randn(32, 32) / 6
    ddp, optimizer = DistributedDataParallel(model), torch.optim.AdamW(model.parameters(), 0.02)
    for _ in range(2):
        for x in noise(30, 8, 32):
            descend(optimizer, mse_loss(ddp(x), x @ teacher))
        with torch.no_grad():
            model.base += model.down @ model.up
            model.up.zero_()
    return model.base.data


def sees_each_sample_once():
    """What the model has learned from each sample, which has its own column."""
    model = nn.Linear(SIZE * 22, 64, bias=False)
    nn.init.zeros_(model.weight)
    ddp, optimizer = DistributedDataParallel(model), torch.optim.SGD(model.parameters(), 0.1)
    for sample in torch.eye(SIZE * 22)[RANK::SIZE]:
        descend(optimizer, (ddp(sample) - 1).square().sum())
    return model.weight.data.mean(0)


def has_whole_batches():
    """The distance to the least-squares solution, relative to its norm."""
    inputs = torch.randn(SIZE, 256, 64)
    targets = inputs @ (torch.randn(64, 64) + torch.randn(SIZE, 64, 64))
    solution = torch.linalg.lstsq(inputs.flatten(0, 1), targets.flatten(0, 1)).solution
    model = nn.Linear(64, 64, bias=False)
    ddp, optimizer = DistributedDataParallel(model), torch.optim.SGD(model.parameters(), 0.1)
    decay = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 200)
    for _ in range(200):
        descend(optimizer, (ddp(inputs[RANK]) - targets[RANK]).square().sum(1).mean())
        decay.step()
    return ((model.weight.T - solution).norm() / solution.norm()).item()


def has_a_frozen_table():
    """The weights if the optimizer has got all parameters, and if only the trained ones."""

    def trained(select):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(50, 32).requires_grad_(False), nn.Linear(32, 50))
        ddp = DistributedDataParallel(model)
        optimizer = torch.optim.AdamW(filter(select, model.parameters()))
        for tokens in torch.randint(50, (20, 16), generator=torch.Generator().manual_seed(RANK)):
            descend(optimizer, cross_entropy(ddp(tokens), tokens * 7 % 50))
        return model[1].weight.data

    return trained(lambda param: True), trained(lambda param: param.requires_grad)


def saves_a_distributed_checkpoint():
    """This rank's model, and the saved one."""
    model = nn.Sequential(*(nn.Linear(32, 32) for _ in range(4)))
    ddp, optimizer = DistributedDataParallel(model), torch.optim.AdamW(model.parameters(), 0.01)
    for x in noise(14, 8, 32):
        descend(optimizer, mse_loss(ddp(x), x))
    weights, moments = get_state_dict(ddp, optimizer)
    dcp.save({"model": weights, "optimizer": moments}, checkpoint_id="saved")
    saved = {name: torch.empty_like(tensor) for name, tensor in weights.items()}
    dcp.load({"model": saved}, checkpoint_id="saved")
    return weights, saved


results = {}
for name in sys.argv[1:]:
    torch.manual_seed(0)
    results[name] = globals()[name]()
torch.save(results, f"results-{RANK}.pt")
dist.barrier()
