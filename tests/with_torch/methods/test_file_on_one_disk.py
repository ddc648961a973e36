"""Scripts that load a file if it exists, when only the first host has it."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from localsgd import Communicator, MismatchError, run_threads
from localsgd.torch import AutoSGD


def made(comm: Communicator, settings: Any) -> tuple[torch.nn.Module, AutoSGD]:
    model = torch.nn.Linear(3, 1)
    inner = torch.optim.Adam(model.parameters(), lr=0.05)
    return model, AutoSGD(inner, model=model, comm=comm, settings=settings)


def train(model: torch.nn.Module, optimizer: AutoSGD, steps: int) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.ones(4, 3)) - 9).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (None, "rank 0: gradients of step 4 .*rank 1: gradients of step 1"),
        ({0: {"period": 50, "bits": 8}}, "rank 0: an optimizer's state that was loaded"),
    ],
)
def test_an_optimizer_that_one_rank_loads_is_refused_at_once(settings: Any, words: str) -> None:
    def work(comm: Communicator) -> None:
        model, optimizer = made(comm, settings)
        train(model, optimizer, 3)
        state = optimizer.state_dict()
        model, optimizer = made(comm, settings)
        if comm.rank == 0:
            optimizer.load_state_dict(state)
        with pytest.raises(MismatchError, match=words):
            train(model, optimizer, 1)

    run_threads(2, work, hosts="1+1")
