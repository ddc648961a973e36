"""A layer with its own optimizer gets a warning if workers drift apart in it."""

import warnings

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from support.torch_ranks import run_ranks


def warnings_of(rank, method, trains_other, frozen_steps=0):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    inner = torch.optim.SGD(model[0].parameters(), lr=0.1)
    other = torch.optim.SGD(model[1].parameters(), lr=0.1)
    if method == "local":
        optimizer = ours.LocalSGD(inner, 2, model=model)
    else:
        optimizer = ours.AutoSGD(inner, model=model, settings={})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(12):
            model[1].requires_grad_(step >= frozen_steps)
            model.zero_grad()
            model(torch.full((2,), float(rank))).sum().backward()
            optimizer.step()
            if trains_other:
                other.step()
            elif step == 6:
                model.load_state_dict(model.state_dict())
        optimizer.flush()
    return [str(warning.message).partition(", but")[0] for warning in caught]


@pytest.mark.parametrize("frozen_steps", [0, 5])
def test_rank_0_warns_once_in_local_steps(frozen_steps):
    found = run_ranks(2, lambda rank: warnings_of(rank, "local", True, frozen_steps))
    assert found == [["parameter '1.weight' and 1 more changed during training"], []]


@pytest.mark.parametrize(("method", "trains_other"), [("local", False), ("synchronous", True)])
def test_a_layer_that_stays_equal_gets_no_warning(method, trains_other):
    assert run_ranks(2, lambda rank: warnings_of(rank, method, trains_other)) == [[], []]
