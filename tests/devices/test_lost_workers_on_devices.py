"""Workers on devices are lost and replaced."""

from __future__ import annotations

import threading
from functools import partial

import pytest
import torch
from torch.nn import Parameter
from torch.optim import SGD

import localsgd.torch as ours
from support.accelerator import assert_as_on_cpu, device_of, on_devices
from support.workers import compute


def fails_after_a_round(optimizer):
    """Lets a worker fail when the others have the result, but do not know that all have it."""
    average = optimizer.averager.average_parameters

    def average_and_fail(*arguments):
        if average(*arguments):
            raise KeyError

    optimizer.averager.average_parameters = average_and_fail


def test_a_round_that_is_undone_takes_one_outer_step(mode):
    """Two steps of -1, times an outer rate of 0.7 and 1 + 0.9 for Nesterov's momentum."""

    def body(comm, device):
        param = Parameter(torch.zeros(1, device=device))
        optimizer = ours.DiLoCo(SGD([param], lr=1.0), 2, comm=comm)
        ours.Survival(optimizer)
        if comm.rank == 1:
            fails_after_a_round(optimizer)
        for _ in range(2):
            param.grad = torch.ones_like(param)
            optimizer.step()
        return param.item()

    assert on_devices(2, body, fault_tolerant=True) == [pytest.approx(-2.66)]


@pytest.mark.parametrize(
    "wrap",
    [
        partial(ours.StreamingDiLoCo, fragments=2, delay=2),
        partial(ours.StreamingDiLoCo, fragments=2, delay=0),
        partial(ours.DiLoCo, state="mean"),
        ours.OverlappedSGD,
        ours.SCAFFOLD,
    ],
)
@pytest.mark.parametrize("lost_after", [4, 5])
def test_the_remaining_workers_continue_as_on_the_cpu(wrap, lost_after):
    def body(comm, device):
        params, rank = [Parameter(torch.ones(n, device=device)) for n in (2, 3)], comm.rank
        momentum = 0.0 if wrap is ours.SCAFFOLD else 0.5
        optimizer = wrap(SGD(params, 0.1, momentum, foreach=False), 4, comm=comm)
        ours.Survival(optimizer)
        for step in range(14):
            if (rank, step) == (1, lost_after):
                fails_after_a_round(optimizer)
            for param in params:
                param.grad = param.detach() * (1 + rank) - rank
            optimizer.step()
        optimizer.flush()
        return params

    assert_as_on_cpu(3, body, fault_tolerant=True, hosts="2+1")


@pytest.mark.parametrize("kind", [ours.DiLoCo, ours.StreamingDiLoCo])
def test_a_replacement_gets_the_model_on_its_device(kind, mode):
    """It is made with 1e6, while the others move from 0 to 1."""

    def body(comm, device):
        joins = comm.joining
        device = device_of(2) if joins else device
        param = Parameter(torch.full((3,), 1e6 if joins else 0.0, device=device))
        optimizer = kind(SGD([param], lr=0.1), 4, comm=comm)
        survival = ours.Survival(optimizer)
        first = param.tolist()
        while not (survival.lost and comm.size == 2):
            if not joins and comm.rank == 1 and optimizer.averager.step == 9:
                raise KeyError
            param.grad = param.detach() - 1
            optimizer.step()
        return param.tolist() if not joins else first

    remaining, joined = on_devices(2, body, fault_tolerant=True, respawn=True)
    assert remaining == joined and 0 < joined[0] < 2


def test_a_worker_that_joins_asynchronous_training_gets_the_model_on_its_device(mode):
    """It is made with 1e6, while the others move from 0 to 1."""
    has_joined = threading.Event()

    def body(comm, device):
        joins = comm.called is not None
        device = device_of(2) if joins else device
        param = Parameter(torch.full((3,), 1e6 if joins else 0.0, device=device))
        options = {"outer_lr": 1.0, "outer_momentum": 0.0, "staleness": 10**9}
        optimizer = ours.DecoupledDiLoCo(SGD([param], lr=0.1), 4, 1, comm=comm, **options)
        first = param[0].item()
        if joins:
            has_joined.set()
        while not has_joined.is_set():
            if comm.rank == 1 and optimizer.averager.rounds >= 3:
                raise KeyError
            param.grad = param.detach() - 1
            compute()
            optimizer.step()
        optimizer.flush()
        return first

    remaining, joined = on_devices(2, body, fault_tolerant=True, respawn=True)
    assert remaining == 0 < joined <= 1.01
