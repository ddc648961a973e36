"""Gradients that DDP averages in the local phase, or that nothing averages in the warm-up."""

from __future__ import annotations

import pickle
import warnings
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

import localsgd.torch as ours
from support.torch_ranks import run_ranks


def said(rank: int, how: str) -> list[str]:
    """What three steps warn of, as local SGD of period 2 of a model in DDP."""
    model = DistributedDataParallel(nn.Linear(3, 1))
    if how == "hooked":
        model.register_comm_hook(ours.PostLocalSGDState(None, None, 0), ours.post_localSGD_hook)
    if how == "beside":
        bystander, model = model, nn.Linear(3, 1)
    optimizer = ours.LocalSGD(torch.optim.SGD(model.parameters(), lr=0.1), period=2)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(3):
            with model.no_sync() if how == "no_sync" else warnings.catch_warnings():
                model(torch.full((1, 3), 1.0 + rank)).sum().backward()
                optimizer.step()
            optimizer.zero_grad()
    if how == "beside":
        del bystander
    return [str(warning.message) for warning in caught if __file__ == warning.filename]


@pytest.mark.parametrize("size", [2, 3])
def test_ddp_without_a_hook_is_said_once_by_rank_0(size: int) -> None:
    first, *others = run_ranks(size, lambda rank: said(rank, "plain"))
    assert len(first) == 1
    assert f"the gradients of 2 parameters among all {size} workers" in first[0]
    assert "without DDP, or register_comm_hook(PostLocalSGDState" in first[0]
    assert others == [[]] * (size - 1)


@pytest.mark.parametrize("how", ["hooked", "no_sync", "beside"])
def test_ddp_that_leaves_these_gradients_alone_is_not_said(how: str) -> None:
    assert run_ranks(2, lambda rank: said(rank, how)) == [[], []]


def test_ddp_of_fewer_workers_than_average_is_not_said() -> None:
    """As within hosts, whose workers then average with those of others."""

    def body(rank: int) -> Any:
        import torch.distributed as dist

        groups = [dist.new_group([2 * host, 2 * host + 1]) for host in range(2)]
        model = DistributedDataParallel(nn.Linear(3, 1), process_group=groups[rank // 2])
        optimizer = ours.LocalSGD(torch.optim.SGD(model.parameters(), lr=0.1), period=2)
        for _ in range(2):
            model(torch.full((1, 3), 1.0 + rank)).sum().backward()
            optimizer.step()
        return model.module.weight.tolist()

    assert len({str(weights) for weights in run_ranks(4, body)}) == 1


@pytest.mark.parametrize("way", ["alone", "stage", "ddp", "one worker"])
def test_a_warm_up_in_which_nothing_averages_gradients_is_said_once(way: str) -> None:
    def body(rank: int) -> list[str]:
        model: nn.Module = nn.Linear(3, 1)
        if way == "ddp":
            model = DistributedDataParallel(model)
            model.register_comm_hook(ours.PostLocalSGDState(None, None, 5), ours.post_localSGD_hook)
        optimizer = ours.DiLoCo(torch.optim.SGD(model.parameters(), lr=0.1), 2, warmup_steps=5)
        if way == "stage":
            optimizer.gradients = ours.GradientStage(model, optimizer.averager)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for _ in range(3):
                model(torch.ones(1, 3)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
        return [str(warning.message) for warning in caught if __file__ == warning.filename]

    first, *others = run_ranks(1 if way == "one worker" else 2, body)
    assert others in ([], [[]])
    if way == "alone":
        assert len(first) == 1 and "warm-up, which ends at step 5" in first[0]
    else:
        assert first == []


@pytest.mark.parametrize("compiles", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_wrapper_that_was_kept_is_found_also_with_views_and_a_hook(compiles):
    def body(rank):
        model = nn.Linear(3, 1)
        inner = torch.optim.SGD(model.parameters(), 0.1)
        wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
        wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
        with pytest.raises(TypeError, match="must not be wrapped in DistributedDataParallel"):
            ours.AutoSGD(inner, model=wrapped)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            optimizer = ours.AutoSGD(inner, model=model, settings={0: {"period": 8}})
            assert b"localsgd" not in pickle.dumps(model)
            called = torch.compile(wrapped, backend="eager") if compiles else wrapped
            called(torch.ones(1, 3)).sum().backward()
            optimizer.step()
        return sum("DistributedDataParallel averages" in str(it.message) for it in caught)

    assert run_ranks(2, body) == [1, 0]


def test_autosgd_names_the_remedy_if_ddp_keeps_the_gradients_in_its_buckets():
    def body(rank):
        model = DistributedDataParallel(nn.Linear(3, 1), gradient_as_bucket_view=True)
        optimizer = ours.AutoSGD(torch.optim.SGD(model.parameters()), model=model.module)
        with pytest.raises(ValueError, match="train it without DDP"):
            model(torch.ones(1, 3)).sum().backward()
        assert optimizer.steps == 0

    run_ranks(2, body)
