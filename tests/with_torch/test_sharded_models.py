"""Workers of two ranks, each with half of the model, train as workers of one rank do."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW, Optimizer

import localsgd.torch as ours
from localsgd import Workers
from localsgd.core.schedules import every
from localsgd.frameworks.trainings import check_whole
from localsgd.gossip import GossipAverager, ring
from localsgd.torch.distributed.versions import SHARDING_TORCH
from support.marked import needs_torch
from support.torch_ranks import run_ranks
from support.watchdog import run_program

# test_versions.py shows the refusal with an older one.
pytestmark = needs_torch(SHARDING_TORCH)

# Seven rows over two ranks: parts of uneven size.
SHAPES = (5, 7, 3)


def mesh_of(shard: int) -> Any:
    """The mesh of this rank's worker."""
    from torch.distributed import get_world_size
    from torch.distributed.device_mesh import init_device_mesh

    shape = (get_world_size() // shard, shard)
    return init_device_mesh("cpu", shape, mesh_dim_names=("worker", "shard"))["shard"]


def sharded(model: Any, shard: int) -> Any:
    """The model, each module of which is sharded over the ranks of a worker."""
    from torch.distributed.fsdp import fully_shard

    mesh = mesh_of(shard)
    for module in (*model.children(), model):
        fully_shard(module, mesh=mesh)
    return model


def whole(model: nn.Module) -> list[Any]:
    """All weights; collective among the ranks of a worker."""
    values = [getattr(param, "full_tensor", lambda p=param: p)() for param in model.parameters()]
    return [value.detach().flatten().tolist() for value in values]


def trained(rank: int, shard: int, wrap: Callable[[Optimizer], Any], kind: Any = SGD) -> list[Any]:
    """The weights after twelve steps; all ranks of a worker see the same samples."""
    torch.manual_seed(0)
    model: Any = nn.Sequential(nn.Linear(*SHAPES[:2]), nn.Tanh(), nn.Linear(*SHAPES[1:]))
    if shard > 1:
        sharded(model, shard)
    optimizer = wrap(kind(model.parameters(), lr=0.05))
    samples = torch.Generator().manual_seed(rank // shard)
    for _ in range(12):
        x = torch.randn(8, SHAPES[0], generator=samples)
        optimizer.zero_grad()
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
    with torch.no_grad():
        model(x)  # FSDP2 keeps the root's whole weights after this
    optimizer.flush()
    with torch.no_grad():
        return [*whole(model), model(torch.ones(1, SHAPES[0])).flatten().tolist()]


def gossiping(optim: Optimizer) -> Any:
    """Gossip between two workers."""
    ranks = ours.world()
    averager = GossipAverager(every(5), ring(), Workers.of(ranks.size // 2, ranks))
    return ours.PostLocalSGDOptimizer(optim, averager)


METHODS: dict[str, tuple[Callable[[Optimizer], Any], Any]] = {
    "LocalSGD": (lambda optim: ours.LocalSGD(optim, 5), AdamW),
    "mean state": (lambda optim: ours.LocalSGD(optim, 5, state="mean"), AdamW),
    "scheduled state": (lambda optim: ours.LocalSGD(optim, 5, state={"exp_avg": every(5)}), AdamW),
    "reset state": (lambda optim: ours.LocalSGD(optim, 5, state="reset"), AdamW),
    "DiLoCo": (lambda optim: ours.DiLoCo(optim, 5, synchronous_steps=2), AdamW),
    "StreamingDiLoCo": (lambda optim: ours.StreamingDiLoCo(optim, 4, 2), AdamW),
    "OverlappedSGD": (lambda optim: ours.OverlappedSGD(optim, 5), SGD),
    # Nothing is merged before the flush, so the result does not depend on time.
    "DecoupledDiLoCo": (lambda optim: ours.DecoupledDiLoCo(optim, 100, 2), AdamW),
    "SlowMo": (lambda optim: ours.SlowMo(optim, 5), SGD),
    "EASGD": (lambda optim: ours.EASGD(optim, 5), SGD),
    "SCAFFOLD": (lambda optim: ours.SCAFFOLD(optim, 5), SGD),
    "gossip": (gossiping, AdamW),
}


@pytest.mark.long
def test_every_method_gives_the_bits_of_unsharded_workers() -> None:
    def body(rank: int, shard: int) -> dict[str, Any]:
        return {name: trained(rank, shard, *method) for name, method in METHODS.items()}

    sharded, alone = run_ranks(4, body, 2), run_ranks(2, body, 1)
    for name in METHODS:
        assert [of[name] for of in sharded] == [alone[0][name]] * 4, name


def test_the_ranks_of_a_worker_have_their_own_samples_and_buffers_are_those_of_all() -> None:
    """Means of 1, 2, 3 and 4 after one batch, of which the running mean takes a tenth."""

    def body(rank: int) -> tuple[list[float], bool]:
        model = sharded(nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2)), 2)
        adopted = ours.adopt(model)
        optimizer = ours.DiLoCo(SGD(model.parameters(), lr=0.1), 2, buffers=adopted.buffers)
        model(torch.tensor([[rank + 0.5] * 2, [rank + 1.5] * 2])).sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.flush()
        return model[0].running_mean.tolist(), adopted.comm is optimizer.averager.comm

    for mean, is_same in run_ranks(4, body):
        assert mean == pytest.approx([0.25, 0.25]) and is_same


def test_adopting_gives_all_workers_the_first_ones_weights() -> None:
    """Also where they were on the meta device, some are frozen, and the model was evaluated."""

    def body(rank: int) -> list[Any]:
        with torch.device("meta"):
            model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 3))
        model[0].requires_grad_(False)
        sharded(model, 2)
        model.to_empty(device="cpu")
        for number, param in enumerate(model.parameters()):
            nn.init.constant_(param, 10 * number + rank)
        with torch.no_grad():
            model(torch.ones(1, 2))  # FSDP2 keeps the root's whole weights after this
        ours.adopt(model)
        model.to("cpu")  # refused by torch if a parameter has weak references
        return [param.full_tensor().flatten().tolist() for param in model.parameters()]

    # Of three rows, the first rank of a worker has two.
    found = [[0] * 4 + [1] * 2, [10, 10, 11], [20] * 6 + [21] * 3, [30, 30, 31]]
    assert run_ranks(4, body) == [found] * 4


def test_tensor_parallel_ranks_average_what_they_hold() -> None:
    def body(rank: int) -> float:
        from torch.distributed.tensor.parallel import (
            ColwiseParallel,
            RowwiseParallel,
            parallelize_module,
        )

        model = nn.Sequential(nn.Linear(2, 4, bias=False), nn.Linear(4, 1, bias=False), nn.PReLU())
        for param in model.parameters():
            nn.init.constant_(param, 1.0)
        plan = {"0": ColwiseParallel(), "1": RowwiseParallel()}
        parallelize_module(model, mesh_of(2), plan)
        optimizer = ours.LocalSGD(SGD(model.parameters(), lr=1.0), 1)
        optimizer.record_samples(1 + 2 * (rank // 2))
        # All gradients of a worker are its sample: -1 of the first, -3 of the second.
        for param in model.parameters():
            param.grad = torch.zeros_like(param).fill_(-1.0 - 2.0 * (rank // 2))
        optimizer.step()
        with torch.no_grad():
            return float(model(torch.ones(1, 2)))

    # Weights of 1 + (1 * 1 + 3 * 3) / 4 = 3.5 in 2 inputs, 4 hidden units, 1 output.
    assert run_ranks(4, body) == [3.5 * 3.5 * 2 * 4] * 4


def test_a_frozen_tensor_parallel_backbone_defines_the_workers() -> None:
    """Although the optimizer has only the head. A group of the user's stays as it is."""

    def body(rank: int) -> list[int]:
        from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

        model = nn.Sequential(nn.Linear(2, 4).requires_grad_(False), nn.Linear(4, 1))
        parallelize_module(model, mesh_of(2), {"0": ColwiseParallel()})
        workers = ours.LocalSGD(SGD(model[1].parameters(), lr=1.0), 1).averager.comm
        assert workers is ours.adopt(model).comm
        same_part = ours.world().split(rank % 2)
        own = ours.LocalSGD(SGD(model[1].parameters(), lr=1.0), 1, process_group=same_part)
        assert own.averager.comm is same_part
        return [workers.rank, workers.size]

    assert run_ranks(4, body) == [[0, 2], [0, 2], [1, 2], [1, 2]]


def test_after_an_evaluation_the_mean_has_the_models_parameters() -> None:
    def body(rank: int) -> list[float]:
        model = sharded(nn.Linear(1, 3, bias=False), 2)
        optimizer = ours.LocalSGD(SGD(model.parameters(), lr=0.1), 5)
        optimizer.step()
        nn.init.constant_(model.weight, rank // 2)
        with torch.no_grad():
            model(torch.ones(1, 1))
        means = optimizer.mean()
        found: list[float] = means[model.weight].full_tensor().flatten().tolist()
        return found

    assert run_ranks(4, body) == [[0.5] * 3] * 4


def test_the_stages_of_a_pipeline_are_averaged_separately() -> None:
    def body(rank: int) -> float:
        stage = nn.Linear(1, 1, bias=False)
        nn.init.constant_(stage.weight, 10 * (rank % 2))
        stage.weight.grad = torch.full((1, 1), -float(rank // 2))
        optim = SGD(stage.parameters(), lr=1.0)
        with ours.LocalSGD(optim, 5, process_group=Workers.of(2, ours.world())) as optimizer:
            optimizer.step()
        return stage.weight.item()

    assert run_ranks(4, body) == [0.5, 10.5, 0.5, 10.5]


def test_functions_and_averagers_average_parts() -> None:
    """Of three rows, ranks 0 and 2 hold two, and ranks 1 and 3 the last."""

    def body(rank: int) -> list[list[float]]:
        model = sharded(nn.Linear(1, 3, bias=False), 2)

        def averaged(factor: float, average: Callable[[Any], object]) -> list[float]:
            nn.init.constant_(model.weight, factor * rank)
            average(model.parameters())
            whole: list[float] = model.weight.full_tensor().flatten().tolist()
            return whole

        averager = ours.PeriodicModelAverager(2, 0, ours.workers(model))
        return [
            averaged(1.0, lambda params: ours.average_parameters(params, None)),
            averaged(10.0, averager.average_parameters),
        ]

    assert run_ranks(4, body) == [[[1.0, 1.0, 2.0], [10.0, 10.0, 20.0]]] * 4


@pytest.mark.long
def test_a_checkpoint_continues_to_the_bit() -> None:
    def body(rank: int) -> list[bool]:
        with tempfile.TemporaryDirectory() as own:
            return continued(rank, str(ours.world().collect(own)[0]))

    def continued(rank: int, folder: str) -> list[bool]:
        def training() -> tuple[Any, Any, ours.Checkpoints]:
            torch.manual_seed(rank)
            model = sharded(nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 1)), 2)
            ours.adopt(model)
            optimizer = ours.DiLoCo(AdamW(model.parameters(), lr=0.1), 3)
            parts = {"model": model, "training": optimizer}
            return model, optimizer, ours.Checkpoints(folder, parts, when=every(4))

        def train(model: Any, optimizer: Any, steps: range) -> None:
            for step in steps:
                model(torch.full((1, 3), float(rank + step))).sum().backward()
                optimizer.step()
                optimizer.zero_grad()

        model, optimizer, saves = training()
        train(model, optimizer, range(4))
        saves.after(4)
        train(model, optimizer, range(4, 8))
        saves.close()
        other, again, saves = training()
        assert saves.load() == 4
        train(other, again, range(4, 8))
        saves.close()
        ours.world().barrier()
        pairs = zip(model.parameters(), other.parameters(), strict=True)
        return [torch.equal(one.to_local(), two.to_local()) for one, two in pairs]

    assert run_ranks(4, body) == [[True] * 4] * 4


LOSING = """
import os, signal, sys, torch, localsgd.torch as ours
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo", init_method="localsgd://")
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))
model = fully_shard(torch.nn.Linear(3, 5), mesh=mesh["shard"])
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
if sys.argv[1:]:
    optimizer = ours.DecoupledDiLoCo(optimizer, 3, 1)
else:
    optimizer = ours.LocalSGD(optimizer, 3)
    survival = ours.Survival(optimizer)
for step in range(8):
    if dist.get_rank() == 3 and step == 4:
        os.kill(os.getpid(), signal.SIGKILL)
    model(torch.ones(1, 3)).sum().backward()
    optimizer.step()
optimizer.flush()
print("end of rank", dist.get_rank(), "of", optimizer.averager.comm.size, "workers", flush=True)
"""


@pytest.mark.faults
@pytest.mark.parametrize("method", [[], ["asynchronous"]])
def test_the_other_worker_continues_when_one_loses_a_rank(
    tmp_path: Path, method: list[str]
) -> None:
    (tmp_path / "train.py").write_text(LOSING)
    launch = [
        sys.executable,
        "-m",
        "localsgd.cli",
        "run",
        "--fault-tolerant",
        "-n",
        "4",
        "train.py",
        *method,
    ]
    ended = run_program(launch, cwd=tmp_path)
    assert ended.returncode == 0, ended.stderr
    found = sorted(line for line in ended.stdout.splitlines() if line.startswith("end"))
    assert found == ["end of rank 0 of 1 workers", "end of rank 1 of 1 workers"]


@pytest.mark.long
def test_what_cannot_train_is_refused_on_every_rank() -> None:
    def body(rank: int) -> None:
        from torch.distributed import new_group
        from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
        from torch.distributed.fsdp import fully_shard
        from torch.distributed.tensor import Shard

        def net() -> nn.Sequential:
            return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))

        def wrapped(model: nn.Module, **options: Any) -> Any:
            return ours.LocalSGD(SGD(model.parameters(), lr=0.1), 2, **options)

        def of_all() -> Any:
            return wrapped(fully_shard(net()))

        def of_other_sizes() -> Any:
            groups = [new_group([0, 1, 2]), new_group([3])]
            mesh = DeviceMesh.from_group(groups[rank // 3], "cpu")
            return wrapped(fully_shard(net(), mesh=mesh))

        def otherwise() -> Any:
            def columns(param: nn.Parameter) -> Shard:
                return Shard(param.ndim - 1)

            chosen = columns if rank > 1 else None
            return wrapped(fully_shard(net(), mesh=mesh_of(2), shard_placement_fn=chosen))

        def in_part() -> Any:
            model = net()
            fully_shard(model[0], mesh=mesh_of(2))
            return wrapped(model)

        def too_early() -> Any:
            model = net()
            optim = SGD(model.parameters(), lr=0.1)
            fully_shard(model, mesh=mesh_of(2))
            return ours.DiLoCo(optim)

        def after_evaluating() -> Any:
            model = fully_shard(net(), mesh=mesh_of(2))
            with torch.no_grad():
                model(torch.ones(1, 4))
            return wrapped(model)

        def by_ranks() -> Any:
            model = fully_shard(net(), mesh=mesh_of(2))
            optim = SGD(model.parameters(), lr=0.1)
            return ours.PostLocalSGDOptimizer(optim, ours.PeriodicModelAverager(2))

        def among_peers() -> Any:
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "shard"))
            model = fully_shard(net(), mesh=mesh["shard"])
            return wrapped(model, process_group=mesh["worker"].get_group())

        def in_a_framework() -> None:
            check_whole(fully_shard(net(), mesh=mesh_of(2)), "write a loop")

        refused = {
            of_all: "the 4 ranks must be several workers, got parameters that are sharded over all",
            of_other_sizes: "equally many ranks, got workers of ranks 0, 1, 2, rank 3",
            otherwise: r"Shard\(dim=0\) on rank 0; .* sharded by Shard\(dim=1\) on rank 2",
            in_part: "parameter '0.2' must be sharded like the others",
            too_early: "make the optimizer after fully_shard",
            after_evaluating: r"call model.reshard\(\) before you make the optimizer",
            by_ranks: r"process_group=localsgd.torch.workers\(model\)",
            among_peers: "process_group must have all ranks of each worker",
            in_a_framework: "must have a whole model, got parameter '0.weight' in parts",
        }
        for make, words in refused.items():
            with pytest.raises(ValueError, match=words):
                make()

    run_ranks(4, body)


@pytest.mark.long
def test_a_sharded_model_needs_no_search_and_stays_equal_in_its_warm_up():
    def body(rank):
        torch.manual_seed(rank // 2)
        model = sharded(nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3)), 2)
        history = []
        with pytest.MonkeyPatch.context() as patch:
            patch.delattr("gc.get_objects")
            # The one search for a DDP wrapper does not concern sharding.
            patch.setattr("localsgd.torch.gradients.wrappers.instances_of", lambda kind: [])
            # Stages of pipelines are searched for once another test has imported them.
            patch.delitem(sys.modules, "torch.distributed.pipelining.stage", raising=False)
            optimizer = ours.LocalSGD(SGD(model.parameters(), 0.1), 8, model=model, warmup_steps=2)
            for _ in range(3):
                model(torch.randn(2, 5)).square().mean().backward()
                optimizer.step()
                history.append(whole(model))
        return history

    first, _, second, _ = run_ranks(4, body)
    assert [a == b for a, b in zip(first, second, strict=True)] == [True, True, False]


def trained_synchronously(rank, divide, settings, passes):
    """Two workers on two hosts, whose ranks see the same samples; ``divide`` may be None."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 3))
    worker = rank if divide is None else rank // 2
    if divide is not None:
        divide(model)
    optimizer = ours.AutoSGD(SGD(model.parameters(), 0.1), model=model, settings=settings)
    for batches in torch.randn(4, passes, 2, 8, 64)[:, :, worker]:
        optimizer.zero_grad()
        for x in batches:
            (model(x) - x[:, :3]).square().mean().div(passes).backward()
        optimizer.step()
    return [value for values in whole(model) for value in values]


def tensor_parallel(model):
    from torch.distributed.tensor import parallel

    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    parallel.parallelize_module(model, mesh_of(2), plan)


@pytest.mark.long
@pytest.mark.ci
def test_sharded_workers_average_gradients_in_any_number_of_bits():
    def body(rank, is_divided):
        with patch.dict(os.environ, LOCALSGD_HOSTS="2+2" if is_divided else "1+1"):
            return {
                (bits, divide is tensor_parallel, passes): trained_synchronously(
                    rank, divide if is_divided else None, {0: {"bits": bits}}, passes
                )
                for bits in (None, 8, 4, 2)
                for divide in (partial(sharded, shard=2), tensor_parallel)
                for passes in (1, 3)
            }

    first, *others = run_ranks(4, body, True)
    assert [case for case in first if any(other[case] != first[case] for other in others)] == []
    of_whole, _ = run_ranks(2, body, False)
    for (bits, *case), found in first.items():
        exact = torch.tensor(of_whole[None, *case])
        error = torch.dist(torch.tensor(found), exact)
        # Shards are rounded in other blocks than whole tensors, but no worse.
        assert error <= 1e-6 + 1.5 * torch.dist(torch.tensor(of_whole[bits, *case]), exact)
        is_tensor_parallel = case[0]
        assert (error > 1e-5) == (bits is not None and not is_tensor_parallel), (bits, case)
