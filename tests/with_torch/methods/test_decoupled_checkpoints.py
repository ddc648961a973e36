"""Asynchronous training of a torch model with buffers and checkpoints."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from localsgd import every, run_threads
from support.watchdog import WAIT_S
from support.workers import compute


def build(comm, **options):
    model = nn.Sequential(nn.BatchNorm1d(1, momentum=1.0), nn.Linear(1, 1))
    adopted = ours.adopt(model, comm)
    if options.get("buffers"):
        options["buffers"] = adopted.buffers
    inner = torch.optim.AdamW(model.parameters(), lr=0.1)
    return model, ours.DecoupledDiLoCo(inner, 2, 2, comm=comm, staleness=10**9, **options)


def step(model, training, mean):
    training.zero_grad()
    model(torch.tensor([[mean - 1.0], [mean + 1.0]])).square().mean().backward()
    training.step()


def values(model):
    return {name: tensor.tolist() for name, tensor in model.state_dict().items()}


@pytest.mark.parametrize("options", [{}, {"buffers": True}, {"buffers": None}])
def test_a_flush_averages_the_buffers_of_an_adopted_model(options):
    """Workers take 1 and 3 steps with means 0 and 8, and variance 2: 2 + (36 + 3 * 4) / 4 = 14."""

    def body(comm):
        model, training = build(comm, **options)
        for _ in range(1 + 2 * comm.rank):
            step(model, training, 8 * comm.rank)
        training.flush()
        return [buffer.item() for buffer in model.buffers()]

    own = options == {"buffers": None}
    wanted = [[0, 2, 1], [8, 2, 3]] if own else [[6, 14, 3]] * 2
    assert run_threads(2, body, deadline_s=WAIT_S) == wanted


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
@pytest.mark.parametrize(("size", "lost"), [(2, None), (3, None), (2, 0)])
def test_workers_at_different_steps_save_without_a_flush_and_resume(tmp_path, size, lost):
    def made(comm):
        model, training = build(comm)
        parts = {"model": model, "training": training}
        return model, training, ours.Checkpoints(tmp_path, parts, comm, when=every(8))

    def save(comm):
        (model, training, saves), me = made(comm), comm.rank
        for number in range(1, (8 if me == 1 else 3) + 1):
            step(model, training, me)
            if me == lost:
                raise KeyError
            if number == 8:
                # Otherwise the others might save at an earlier step.
                roster = training.averager.rule.part.roster
                while roster.behind(1) != [1]:
                    compute()
            saves.after(number)
        training.flush()
        saves.close()
        return values(model), training.averager.step

    def load(comm):
        model, training, saves = made(comm)
        assert saves.load() == training.averager.step
        means = training.mean()
        training.flush()
        assert all(torch.equal(param, mean) for param, mean in means.items())
        found = values(model), training.averager.step
        step(model, training, 0)
        training.flush()
        return found

    saved = run_threads(2 + (lost is not None), save, deadline_s=WAIT_S, fault_tolerant=True)
    saved = [*filter(None, saved)]
    assert saved[0][0] == saved[1][0]
    assert run_threads(size, load, deadline_s=WAIT_S) == (saved * 2)[:size]


@pytest.mark.parametrize("freezes", [False, True])
def test_the_remaining_workers_take_the_mean_or_freeze_directly_after_a_loss(freezes):
    def body(comm):
        model, training = build(comm)
        step(model, training, comm.rank)
        if comm.rank == 1:
            raise KeyError
        if freezes:
            model[0].requires_grad_(False)
            step(model, training, comm.rank)
        return [mean.tolist() for mean in training.mean().values()]

    first, second = run_threads(3, body, deadline_s=WAIT_S, fault_tolerant=True)
    assert first == second
    assert len(first) == (2 if freezes else 4)
