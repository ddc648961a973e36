"""Compares the gradients of FSDP2's shards on 2+2 ranks with the formula for 2 bits."""

import sys
from pathlib import Path

import fsdp_on_cpu  # noqa: F401
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

sys.path.append(str(Path(__file__).parents[1]))
from support.rounded_gradients import (
    assert_counted_alike,
    assert_formula,
    batch_of,
    gradient_of,
    mean_by_hand,
)

# The second rank of a host has a row less of the first, and nothing of the last.
SHAPES = [(81, 37), (11,)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in SHAPES)
        self.last = nn.Parameter(torch.zeros(1, 5))

    def forward(self, rank):
        terms = (weight * torch.tensor(gradient_of(rank, weight.shape)) for weight in self.weights)
        return sum(term.sum() for term in terms) + self.last.sum()


dist.init_process_group("gloo")
model = fully_shard(Net())
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(3):
    optimizer.zero_grad()
    model(dist.get_rank()).backward()
    for weight, shape in zip(model.weights, SHAPES, strict=True):
        halves = (torch.tensor(gradient_of(rank, shape)).chunk(2) for rank in range(4))
        shards = [pair[dist.get_rank() % 2].numpy() for pair in halves]
        assert_formula(weight.grad.to_local().numpy(), mean_by_hand(shards, [[0, 1], [2, 3]], 2))
    optimizer.step()
results = [model.weights[0].to_local().flatten()]

table = fully_shard(nn.Embedding(64, 64))
optimizer = torch.optim.SGD(table.parameters(), 0.1)
optimizer.step()
for way in ("averaged", "some stay on the host", "one host changes its mean"):
    optimizer.zero_grad()
    batches = [sum(batch_of(rank, number) for rank in range(4)) / 4 for number in range(16)]
    for number in range(16):
        table.set_requires_all_reduce(way != "some stay on the host" or number % 3 == 0)
        table(torch.arange(64)).backward(torch.tensor(batch_of(dist.get_rank(), number)))
        if way == "one host changes its mean" and number == 0:
            table.weight.grad.mul_(1 + dist.get_rank() // 2)
            batches[0] *= 1.5
    assert_counted_alike(table.weight.grad.full_tensor().numpy(), batches)
    results.append(table.weight.grad.to_local().flatten())
    optimizer.step()

# Only the second layer's optimizer steps after each batch.
layers = fully_shard(nn.Sequential(nn.Embedding(64, 64), nn.PReLU(64, init=1.0)))
optimizer = torch.optim.SGD(layers[1].parameters(), 0.0)
slow = torch.optim.SGD(layers[0].parameters(), 0.1)
for each in 2 * [slow, optimizer]:
    each.step()
for number in range(16):
    optimizer.zero_grad()
    layers(torch.arange(64)).backward(torch.tensor(batch_of(dist.get_rank(), number)))
    optimizer.step()
batches = [sum(batch_of(rank, number) for rank in range(4)) / 4 for number in range(16)]
assert_counted_alike(layers[0].weight.grad.full_tensor().numpy(), batches)
torch.save(torch.cat(results), f"result-{dist.get_rank()}.pt")
dist.barrier()
