"""What cannot be averaged is refused on every rank."""

from __future__ import annotations

import warnings
from typing import Any

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from localsgd import solo
from support.torch_ranks import run_ranks


@pytest.mark.parametrize("use_orig_params", [False, True])
def test_fsdp_is_refused(use_orig_params: bool) -> None:
    def body(rank: int) -> None:
        from torch.distributed.fsdp import FullyShardedDataParallel

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            model = FullyShardedDataParallel(
                nn.Linear(4, 4), use_orig_params=use_orig_params, device_id=torch.device("cpu")
            )
        with pytest.raises(TypeError, match="shard of FullyShardedDataParallel"):
            ours.average_parameters(model.parameters(), None)

    run_ranks(2, body)


def test_an_optimizer_that_shards_is_refused() -> None:
    def body(rank: int) -> None:
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optim = ZeroRedundancyOptimizer(
            nn.Linear(4, 4).parameters(), torch.optim.SGD, parameters_as_bucket_view=True, lr=0.1
        )
        with pytest.raises(TypeError, match="ZeroRedundancyOptimizer"):
            ours.PostLocalSGDOptimizer(optim, ours.PeriodicModelAverager(2))

    run_ranks(2, body)


@pytest.mark.parametrize(
    ("make", "error"),
    [
        (lambda: nn.Parameter(torch.ones(2, device="meta")), ValueError),
        (lambda: nn.LazyLinear(3).weight, ValueError),
        (lambda: nn.Parameter(torch.ones(2).to_sparse()), ValueError),
    ],
)
def test_tensors_without_memory_are_refused(make: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        ours.PeriodicModelAverager(2, 0, solo()).average_parameters([make()])


def optimizer_of(library: str, name: str, **attributes: Any) -> torch.optim.Optimizer:
    """An optimizer that says it is of a library, as its classes do by their module and name."""
    kind = type(name, (torch.optim.SGD,), {"__module__": library, **attributes})
    return kind(nn.Linear(2, 2).parameters(), lr=0.1)


@pytest.mark.parametrize(
    ("optim", "message"),
    [
        (
            optimizer_of("deepspeed.runtime.zero.stage_1_and_2", "DeepSpeedZeroOptimizer"),
            "stage_1_and_2.DeepSpeedZeroOptimizer, which steps copies",
        ),
    ],
)
def test_optimizers_of_libraries_that_shard_are_refused_when_wrapped(
    optim: torch.optim.Optimizer, message: str
) -> None:
    with pytest.raises(TypeError, match=message):
        ours.PostLocalSGDOptimizer(optim, ours.PeriodicModelAverager(2))


@pytest.mark.parametrize(
    "optim",
    [
        optimizer_of("deepspeed.ops.adam.fused_adam", "FusedAdam"),
    ],
)
def test_their_plain_optimizers_are_not(optim: torch.optim.Optimizer) -> None:
    assert ours.PostLocalSGDOptimizer(optim, ours.PeriodicModelAverager(2)).optim is optim


class WithMasters(torch.optim.Optimizer):
    """Steps float32 copies, as optimizers for parameters of 16 bits do."""

    def __init__(self, params):
        super().__init__(params, {"lr": 1.0})

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            master = self.state[param].setdefault("master_param", param.float())
            param.copy_(master.sub_(param.grad))


def test_master_weights_are_refused_before_they_can_undo_a_round():
    param = torch.nn.Parameter(torch.zeros(1, dtype=torch.bfloat16))
    inner, param.grad = WithMasters([param]), torch.ones_like(param)
    optimizer = ours.LocalSGD(inner, 8)
    for _ in range(2):
        with pytest.raises(TypeError, match="got a WithMasters with master weights"):
            optimizer.step()
    declared = torch.optim.SGD([param])
    declared.master_weights = True
    for known in (inner, declared):
        with pytest.raises(TypeError, match="keep the parameters in float32"):
            ours.LocalSGD(known, 8)
