"""Runs on every rank: localsgd's backend of torch.distributed gives the results of gloo."""

from __future__ import annotations

import copy
import itertools
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

import localsgd.torch
from localsgd.torch.distributed import start_distributed

start_distributed("gloo")
RANK, SIZE, LAST = dist.get_rank(), dist.get_world_size(), dist.get_world_size() - 1
GLOO = dist.new_group(backend="gloo")
Op = dist.ReduceOp


def own(*shape, dtype=torch.float32, rank=RANK):
    """Small whole numbers, whose sums are exact in any order."""
    return torch.randint(0, 5, shape, generator=torch.Generator().manual_seed(rank)).to(dtype)


def like_gloo(call):
    torch.testing.assert_close(call(None), call(GLOO), rtol=0, atol=0)


def reductions(group):
    found = []
    dtypes = (torch.float32, torch.bfloat16, torch.float64, torch.int64, torch.uint8, torch.bool)
    ops = (Op.SUM, Op.MIN, Op.MAX, Op.PRODUCT)
    for dtype, op, shape in itertools.product(dtypes, ops, [(), (0,), (3, 5)]):
        found.append(own(*shape, dtype=dtype))
        dist.all_reduce(found[-1], op, group)
    for op in (Op.BAND, Op.BOR, Op.BXOR):
        found.append(own(9, dtype=torch.int32))
        dist.all_reduce(found[-1], op, group)
    large, turned, plane = own(700_001), own(4, 6).T, own(4, dtype=torch.complex64)
    sparse, at_root = own(6, 2).to_sparse(1), own(5)
    works = [dist.all_reduce(it, group=group, async_op=True) for it in (large, turned, plane)]
    while not works[0].is_completed():
        pass
    works[1].wait()
    assert works[2].get_future().wait()[0].shape == (4, 2)
    dist.all_reduce(sparse, group=group)
    dist.reduce(at_root, LAST, group=group)
    part = torch.empty(2, 3)
    dist.reduce_scatter(part, [*own(SIZE, 2, 3)], group=group)
    return [*found, large, turned, plane, sparse.to_dense(), part, at_root * (RANK == LAST)]


def movements(group):
    odd = torch.tensor([float("nan"), -0.0, float("inf"), RANK])
    large, flags = own(700_001, dtype=torch.int64), own(3, dtype=torch.bool)
    for tensor in (odd, large, flags):
        dist.broadcast(tensor, LAST, group)
    with torch.inference_mode():
        rows = [torch.empty(3) for _ in range(SIZE)]
        dist.all_gather(rows, own(3), group)
    gathered, scattered = [torch.zeros(2) for _ in range(SIZE)], torch.empty(2)
    dist.gather(own(2), gathered if RANK == LAST else None, LAST, group)
    dist.scatter(scattered, [*own(SIZE, 2)] if RANK == 0 else None, 0, group)
    traded, counts = torch.empty(RANK * SIZE, 2), [*range(SIZE)]
    dist.all_to_all_single(traded, own(sum(counts), 2), [RANK] * SIZE, counts, group)
    objects = [None] * SIZE
    dist.all_gather_object(objects, [RANK] * (RANK + 1), group)
    return [odd.view(torch.int32), large, flags, rows, gathered, scattered, traded, objects]


def messages(group):
    """Large messages around a ring, received in another order than they were sent."""
    right, left = (RANK + 1) % SIZE, (RANK - 1) % SIZE
    first, second, third = torch.empty(500_000), torch.empty(3), torch.empty(500_000)
    sent = [dist.isend(own(500_000), right, group, 1), dist.isend(own(3) + 9, right, group, 2)]
    dist.recv(second, left, group, 2)
    assert dist.recv(first, None, group, 1) == left
    for work in sent:
        work.wait()
    # The sender returns before the receiver waits.
    expected = dist.irecv(third, left, group)
    dist.send(own(500_000) + 1, right, group)
    dist.barrier(group)
    expected.wait()
    return [first, second, third]


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Linear(6, 5)).double()


def trained(model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for _ in range(3):
        optimizer.zero_grad()
        model(own(4, 6, dtype=torch.float64)).square().mean().backward()
        optimizer.step()
    return [*model.parameters()]


def ddp(group):
    wrap = nn.parallel.DistributedDataParallel
    return trained(wrap(new_model(), process_group=group, find_unused_parameters=True))


for check in (reductions, movements, messages):
    like_gloo(check)
reference = ddp(GLOO)
torch.testing.assert_close(ddp(None), reference)

mean = torch.tensor([2.0 * RANK])
dist.all_reduce(mean, Op.AVG)
assert mean.item() == SIZE - 1

# FSDP2, DTensor and distributed checkpoints.
mesh = init_device_mesh("cpu", (SIZE,))
sharded = fully_shard(new_model(), mesh=mesh)
torch.testing.assert_close([it.full_tensor() for it in trained(sharded)], reference)
whole = own(6, 6, rank=0)
spread = distribute_tensor(copy.deepcopy(whole), mesh, [Shard(0)])
assert torch.equal(spread.redistribute(mesh, [Shard(1)]).full_tensor(), whole)
assert torch.equal(
    (spread.T @ spread).redistribute(mesh, [Replicate()]).to_local(), whole.T @ whole
)
dcp.async_save({"w": spread}, checkpoint_id=sys.argv[1]).result()
loaded = {"w": torch.zeros_like(spread)}
dcp.load(loaded, checkpoint_id=sys.argv[1])
assert torch.equal(loaded["w"].full_tensor(), whole)

# Groups: of a mesh, of some ranks, made by only these, and as the workers of localsgd.
plane = init_device_mesh("cpu", (1, SIZE), mesh_dim_names=("a", "b"))
assert torch.equal(distribute_tensor(whole, plane, [Shard(1), Shard(0)]).full_tensor(), whole)
dist.monitored_barrier()
assert dist.get_backend() == "gloo" and dist.group.WORLD.name() == "localsgd"
assert (GLOO.name(), dist.new_group().name()) == ("gloo", "localsgd")
dist.barrier(dist.new_group(backend="cpu:gloo"))
ends = dist.new_group([0, LAST])
if RANK in (0, LAST):
    # After this, torch 2.16 cannot connect another gloo group of all ranks, also without localsgd.
    alone = dist.new_group([0, LAST], use_local_synchronization=True)
    for group in (ends, alone):
        total = torch.tensor([RANK + 1])
        dist.all_reduce(total, group=group)
        assert total.item() == LAST + 2
    dist.monitored_barrier(ends)
    assert localsgd.torch.communicator(ends).collect(RANK) == [0, LAST]
    dist.destroy_process_group(alone)

# Where gloo would abort or mix up values, every rank gets an error.
try:
    dist.all_reduce(torch.zeros(1 + RANK))
except localsgd.MismatchError:
    pass
else:
    raise AssertionError("tensors of different lengths were added")

dist.destroy_process_group()
start_distributed("gloo")
dist.barrier()
print("like gloo")
