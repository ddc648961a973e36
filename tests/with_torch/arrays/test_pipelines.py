"""The ranks of a pipeline are one worker, so that each stage is averaged with its copies."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import SGD

import localsgd.torch as ours
from localsgd import Workers
from support.torch_ranks import run_ranks

# Pipelines slow down later tests in the same processes, where each optimizer looks for them.
pytestmark = pytest.mark.long

# Two workers, each with two stages, and in a worker's stage as many ranks as the last number.
SHAPE = ("worker", "stage", "shard")


def mesh_of(*sizes: int) -> Any:
    return dist.device_mesh.init_device_mesh("cpu", sizes, mesh_dim_names=SHAPE[: len(sizes)])


def stage_of(mesh: Any) -> nn.Linear:
    """The first stage multiplies by 2, the second by 3."""
    stage = nn.Linear(1, 1, bias=False)
    nn.init.constant_(stage.weight, 2.0 + mesh["stage"].get_local_rank())
    return stage


def pipeline_of(stage: nn.Module, mesh: Any) -> Any:
    from torch.distributed.pipelining import PipelineStage

    number, group = mesh["stage"].get_local_rank(), mesh["stage"].get_group()
    return PipelineStage(stage, number, 2, torch.device("cpu"), group=group)


def test_each_stage_is_averaged_with_its_copies() -> None:
    """The output is 2 * 3 * x, so the gradients are 3x and 2x; x is 1 and 3.

    With a learning rate of 0.1, the means are 2 - 0.6 and 3 - 0.4.
    """

    def body(rank: int, kind: str) -> float:
        from torch.distributed.fsdp import fully_shard
        from torch.distributed.pipelining import ScheduleGPipe

        mesh = mesh_of(2, 2, 1)
        stage = stage_of(mesh)
        if kind == "sharded":
            fully_shard(stage, mesh=mesh["shard"])
        pipeline = pipeline_of(stage, mesh)
        schedule = ScheduleGPipe(pipeline, 1, loss_fn=lambda output, _: output.sum())
        group = mesh["worker"].get_group() if kind == "a group for each stage" else None
        optimizer = ours.LocalSGD(SGD(stage.parameters(), lr=0.1), 1, process_group=group)
        if pipeline.is_first:
            schedule.step(torch.full((1, 1), 1.0 + 2.0 * (rank // 2)))
        else:
            schedule.step(target=torch.zeros(1, 1))
        optimizer.step()
        return float(getattr(stage.weight, "full_tensor", lambda: stage.weight)().detach())

    for kind in ("plain", "sharded", "a group for each stage"):
        assert run_ranks(4, body, kind) == pytest.approx([1.4, 2.6, 1.4, 2.6]), kind


def test_synchronous_stages_step_on_the_mean_gradient_of_all_their_passes() -> None:
    """The workers' inputs add up to 2 and -6. Adam's first step has the sign of their mean."""

    def body(rank: int, method: Any) -> float:
        from torch.distributed.pipelining import ScheduleGPipe

        mesh = mesh_of(2, 2)
        stage = stage_of(mesh)
        pipeline = pipeline_of(stage, mesh)
        schedule = ScheduleGPipe(pipeline, 2, loss_fn=lambda output, _: output.sum())
        optimizer = method(torch.optim.Adam(stage.parameters(), lr=0.1), model=stage)
        if pipeline.is_first:
            schedule.step(torch.full((2, 1), 1.0 - 4.0 * (rank // 2)))
        else:
            schedule.step(target=torch.zeros(2, 1))
        optimizer.step()
        return stage.weight.item()

    for method in (ours.AutoSGD, partial(ours.LocalSGD, period=4, warmup_steps=2)):
        assert run_ranks(4, body, method) == pytest.approx([2.1, 3.1, 2.1, 3.1])


def test_stages_that_cannot_be_told_apart_are_refused() -> None:
    def body(rank: int) -> None:
        from torch.distributed.fsdp import fully_shard

        def by_hand() -> None:
            mesh = mesh_of(2, 2, 1)
            stage = fully_shard(stage_of(mesh), mesh=mesh["shard"])
            ours.LocalSGD(SGD(stage.parameters(), lr=0.1), 1)

        def too_late() -> None:
            mesh = mesh_of(2, 2)
            stage = stage_of(mesh)
            optimizer = ours.LocalSGD(SGD(stage.parameters(), lr=0.1), 1)
            pipeline = pipeline_of(stage, mesh)
            optimizer.step()
            del pipeline

        def by_other_ranks() -> None:
            mesh = dist.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=SHAPE[1::-1])
            stage = stage_of(mesh)
            pipeline, pairs = pipeline_of(stage, mesh), Workers.of(2, ours.world())
            ours.LocalSGD(SGD(stage.parameters(), lr=0.1), 1, process_group=pairs)
            del pipeline

        refused = {
            by_hand: r"parameters, got \['worker', 'stage'\]: if one is for",
            too_late: r"process_group=localsgd.torch.workers\(model\), after the PipelineStage",
            by_other_ranks: "got ranks 0, 1 as a worker and a model .* over ranks 0, 2",
        }
        for make, words in refused.items():
            with pytest.raises(ValueError, match=words):
                make()

    run_ranks(4, body)
