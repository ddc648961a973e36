"""Workers that wait for nobody train a torch model, and others come in the place of lost ones."""

from __future__ import annotations

import copy
import threading

import pytest
import torch
from torch.nn import Parameter

import localsgd.torch as ours
from localsgd import Communicator, Quorum, run_threads, solo
from support.watchdog import WAIT_S
from support.workers import compute


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["2", "1+1", "3"])
def test_who_comes_begins_where_the_others_stand(hosts: str) -> None:
    """It is made with 1e6, and takes the others' model and step before its first step."""
    size, has_merged = sum(map(int, hosts.split("+"))), threading.Event()

    def body(comm: Communicator) -> tuple[bool, int]:
        came = comm.called is not None
        param = Parameter(torch.full((10,), 1e6 if came else 0.0))
        training = ours.DecoupledDiLoCo(
            torch.optim.SGD([param], lr=0.1),
            4,
            1,
            outer_lr=1.0,
            outer_momentum=0.0,
            process_group=comm,
            quorum=Quorum(),
            staleness=10**9,
        )
        begun, merged = training.averager.step, 0
        assert float(param.detach().abs().max()) < 10
        while not has_merged.is_set():
            if not came and comm.rank == 1 and training.averager.step >= 20:
                raise KeyError
            param.grad = param.detach() - 1
            compute()
            training.step()
            if came:
                events = training.averager.rule.part.new_events()  # type: ignore[attr-defined]
                merged += sum(line.get("how") == "merged" for line in events)
                if merged >= 3:
                    has_merged.set()
        training.flush()
        assert float((param.detach() - 1).abs().max()) < 0.5
        return came, begun

    found = run_threads(
        size, body, hosts=hosts, deadline_s=WAIT_S, fault_tolerant=True, respawn=True
    )
    assert [came for came, _ in found] == [False] * (size - 1) + [True]
    assert found[-1][1] >= 20


def test_values_that_are_assigned_to_data_are_merged() -> None:
    """Workers have 0 and 2, for example after they clipped their weights; the mean is 1."""

    def body(comm: Communicator) -> float:
        param = Parameter(torch.zeros(1))
        training = ours.DecoupledDiLoCo(
            torch.optim.SGD([param], lr=0.1),
            2,
            1,
            outer_lr=1.0,
            outer_momentum=0.0,
            process_group=comm,
            on_time=True,
        )
        training.step()
        param.data = torch.full((1,), 2.0 * comm.rank)
        for _ in range(7):
            training.step()
        training.flush()
        return param.item()

    assert run_threads(2, body) == [1.0, 1.0]


def test_a_copy_is_refused() -> None:
    param = Parameter(torch.zeros(1))
    training = ours.DecoupledDiLoCo(torch.optim.SGD([param], lr=0.1), 2, 1, process_group=solo())
    copy.deepcopy(training)
    training.step()
    with pytest.raises(TypeError, match="cannot be copied"):
        copy.deepcopy(training)


def test_an_option_of_other_methods_is_refused_by_the_name_of_the_class() -> None:
    inner = torch.optim.SGD([Parameter(torch.zeros(1))], lr=0.1)
    with pytest.raises(TypeError, match="^DecoupledDiLoCo has no option 'state'; "):
        ours.DecoupledDiLoCo(inner, 2, state="mean", process_group=solo())  # type: ignore[call-arg]
