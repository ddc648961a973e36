"""In the local steps of a regular loop, only two parameters have hooks; no pass is lost by that."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.optim import SGD

from localsgd import run_threads
from localsgd.torch import AutoSGD
from localsgd.torch.gradients import stage

pytestmark = pytest.mark.main

LOCAL = {0: {"period": 4, "bits": 8}}
# By then the hooks are gone.
LATE = 21


def start(comm, settings):
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))
    random = torch.Generator().manual_seed(0)
    for param in model.parameters():
        param.data = torch.randn(param.shape, generator=random) / 4
    inner = SGD(model.parameters(), lr=0.1)
    return model, AutoSGD(inner, model=model, comm=comm, settings=settings, synchronous=False)


def run_pass(module, rank, step):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * step + rank))
    (module(x) - x).square().mean().backward()


def take_steps(model, optimizer, rank, steps, set_to_none=True):
    for step in steps:
        optimizer.zero_grad(set_to_none)
        run_pass(model, rank, step)
        optimizer.step()


def count_hooks(model):
    return sum(len(param._post_accumulate_grad_hooks) for param in model.parameters())


def values(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


@pytest.mark.parametrize(
    ("settings", "hosts", "set_to_none", "hooks"),
    [
        (LOCAL, "1+1", True, 2),
        (LOCAL, "1+1", False, 6),
        (LOCAL, "2+2", True, 6),
        ({0: {}}, "1+1", True, 6),
    ],
)
def test_only_local_steps_of_a_rank_without_neighbors_lose_hooks(
    settings, hosts, set_to_none, hooks
):
    def work(comm):
        model, optimizer = start(comm, settings)
        take_steps(model, optimizer, comm.rank, range(LATE), set_to_none)
        return count_hooks(model)

    assert set(run_threads(sum(map(int, hosts.split("+"))), work, hosts=hosts)) == {hooks}


@pytest.mark.parametrize("is_step", [True, False])
def test_a_discarded_pass_without_hooks_is_a_skipped_step_unless_it_is_in_no_sync(is_step):
    def work(comm, discards):
        model, optimizer = start(comm, LOCAL)
        take_steps(model, optimizer, comm.rank, range(LATE))
        if comm.rank == 1 and discards:
            optimizer.zero_grad()
            with nullcontext() if is_step else optimizer.no_sync():
                run_pass(model[1], comm.rank, LATE)
            optimizer.zero_grad()
        if is_step and comm.rank == 1:
            optimizer.skip_step()
        else:
            take_steps(model, optimizer, comm.rank, [LATE])
        take_steps(model, optimizer, comm.rank, range(LATE + 1, 28))
        return optimizer.steps, values(model)

    assert run_threads(2, work, True, hosts="1+1") == run_threads(2, work, False, hosts="1+1")


def test_zero_grad_counts_a_pass_that_has_reached_no_hook():
    def work(comm):
        model, optimizer = start(comm, LOCAL)
        take_steps(model, optimizer, comm.rank, range(LATE))
        optimizer.zero_grad()
        run_pass(model[1], comm.rank, LATE)
        model[1].bias.grad.fill_(torch.nan)
        optimizer.zero_grad()
        return optimizer.steps, count_hooks(model)

    assert run_threads(2, work, hosts="1+1") == [(LATE + 1, 6)] * 2


def test_the_first_synchronous_pass_is_averaged_whichever_parameters_it_reaches():
    def work(comm):
        model, optimizer = start(comm, {**LOCAL, 24: {}})
        take_steps(model, optimizer, comm.rank, range(LATE))
        # It must get its hook back, too.
        model[1].bias.requires_grad = False
        take_steps(model, optimizer, comm.rank, range(LATE, 24))
        optimizer.zero_grad()
        run_pass(model[1], comm.rank, 24)
        return model[1].weight.grad.tolist(), model[1].bias.requires_grad, count_hooks(model)

    first, second = run_threads(2, work, hosts="1+1")
    assert first == second
    assert first[1:] == (False, 6)


@pytest.mark.parametrize("kind", ["eval", "capture"])
def test_a_pass_that_is_no_step_is_not_counted_whatever_its_gradients(kind, monkeypatch):
    def work(comm):
        model, optimizer = start(comm, LOCAL)
        take_steps(model, optimizer, comm.rank, range(LATE))
        comm.barrier()
        if kind == "capture":
            monkeypatch.setattr(stage, "is_capturing", lambda device: True)
        model.train(kind != "eval")
        optimizer.zero_grad()
        run_pass(model[1] if kind == "eval" else model, comm.rank, LATE)
        model[1].bias.grad.fill_(torch.nan)
        model.train()
        optimizer.zero_grad()
        return optimizer.steps

    assert run_threads(2, work, hosts="1+1") == [LATE] * 2
