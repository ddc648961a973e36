"""Synchronous workers of torch's ``AutoSGD`` that have come apart get the model of rank 0."""

import pytest
import torch
from torch import nn

from localsgd import run_threads
from localsgd.torch import AutoSGD

pytestmark = pytest.mark.main


def started(comm, settings):
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    inner = torch.optim.SGD(model.parameters(), 0.25, momentum=0.5)
    return model, AutoSGD(inner, model=model, comm=comm, settings=settings)


def train(model, optimizer, steps):
    """The gradient is 1 for any weight, so no step brings workers closer."""
    for _ in range(steps):
        optimizer.zero_grad()
        model.weight.sum().backward()
        optimizer.step()


@pytest.mark.parametrize("settings", [{}, {0: {"bits": 8}}])
def test_weights_that_only_rank_0_restores_during_training_reach_all(settings, caplog):
    def job(comm, loading_ranks):
        model, optimizer = started(comm, settings)
        train(model, optimizer, 4)
        if comm.rank in loading_ranks:
            model.load_state_dict({"weight": torch.full((1, 1), 100.0)})
        train(model, optimizer, 6)
        return model.weight.item()

    expected = run_threads(2, job, {0, 1}, hosts="1+1")
    assert not caplog.messages
    assert run_threads(2, job, {0}, hosts="1+1") == expected
    assert caplog.text.count("all get the weights and optimizer state of rank 0") == 1


def test_a_worker_with_another_momentum_gets_that_of_rank_0():
    def job(comm, factor):
        model, optimizer = started(comm, {})
        train(model, optimizer, 4)
        if comm.rank == 1:
            optimizer.state[model.weight]["momentum_buffer"] *= factor
        train(model, optimizer, 6)
        return model.weight.item()

    assert run_threads(2, job, 50, hosts="1+1") == run_threads(2, job, 1, hosts="1+1")
