"""Corner cases of changing parameters; ``test_situations.py`` has the everyday ones."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from localsgd import Communicator, MismatchError, run_threads, solo
from support.torch_models import METHODS


def wrapped(name: str, model: nn.Module, comm: Communicator) -> Any:
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    return getattr(ours, name)(inner, 4, process_group=comm, **METHODS[name])


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))


def train(model: nn.Module, optimizer: Any, steps: int, comm: Communicator) -> None:
    random = torch.Generator().manual_seed(comm.rank)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(5, 3, generator=random)).square().mean().backward()
        optimizer.step()


def test_a_layer_that_is_frozen_on_one_rank_is_named_as_the_reason() -> None:
    def work(comm: Communicator) -> None:
        model = network()
        optimizer = wrapped("LocalSGD", model, comm)
        train(model, optimizer, 1, comm)
        model[0].requires_grad_(comm.rank == 0)
        with pytest.raises(MismatchError, match="rank 1: other parameters than in the last round"):
            train(model, optimizer, 3, comm)

    run_threads(2, work)


def test_a_state_that_is_saved_right_after_a_group_was_removed_continues_alike() -> None:
    first = network()

    def work(comm: Communicator) -> None:
        model = deepcopy(first)
        optimizer = wrapped("DiLoCo", model[0], comm)
        optimizer.add_param_group({"params": list(model[2].parameters())})
        train(model, optimizer, 8, comm)
        del optimizer.param_groups[0]
        copied = deepcopy(model)
        resumed = wrapped("DiLoCo", copied[2], comm)
        resumed.load_state_dict(optimizer.state_dict())
        train(model, optimizer, 5, comm)
        train(copied, resumed, 5, comm)
        assert all(map(torch.equal, model.parameters(), copied.parameters()))

    run_threads(2, work)


def test_the_state_of_other_parameters_is_refused_when_it_is_loaded() -> None:
    model, comm = network(), solo()
    optimizer = wrapped("DiLoCo", model[0], comm)
    train(model, optimizer, 1, comm)
    with pytest.raises(ValueError, match=r"parameter 0 of the optimizer .* \[4, 3\], got \[2, 4\]"):
        wrapped("DiLoCo", model[2], comm).load_state_dict(optimizer.state_dict())


def test_two_optimizers_cannot_share_an_anchor() -> None:
    model, comm = network(), solo()
    first = wrapped("DiLoCo", model[0], comm)
    inner = torch.optim.SGD(model[2].parameters(), lr=0.1)
    second = ours.PostLocalSGDOptimizer(inner, first.averager)
    first.step()
    second.step()
    with pytest.raises(ValueError, match="each optimizer must have its own averager"):
        first.step()
