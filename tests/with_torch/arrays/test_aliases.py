"""Tensors keep their memory, so whatever refers to it follows the training, as under DDP."""

import sys

import pytest
import torch
from torch import nn

import localsgd.torch as ours
from localsgd import run_threads
from support.watchdog import run_program

pytestmark = pytest.mark.main

METHODS = {
    "post-local": lambda inner, model, comm: ours.PostLocalSGDOptimizer(
        inner, ours.PeriodicModelAverager(2, 0, comm)
    ),
    "LocalSGD": lambda inner, model, comm: ours.LocalSGD(inner, 2, model=model, comm=comm),
    "DiLoCo": lambda inner, model, comm: ours.DiLoCo(inner, 2, model=model, comm=comm),
    "OverlappedSGD": lambda inner, model, comm: ours.OverlappedSGD(inner, 2, comm=comm),
    "AutoSGD": lambda inner, model, comm: ours.AutoSGD(inner, model=model, comm=comm, settings={}),
}


def zero_model():
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def step(model, optimizer, rank):
    """The losses of two ranks have their minimums at 0 and 2, and their mean at 1."""
    optimizer.zero_grad()
    (model(torch.ones(1)) - 2 * rank).square().sum().backward()
    optimizer.step()


@pytest.mark.parametrize("method", METHODS)
def test_aliases_from_before_the_training_have_the_weights_of_every_step(method):
    def work(comm):
        model = zero_model()
        weight = model.weight
        aliases = [weight.detach(), weight.data, weight.detach().numpy(), weight.view(-1)]
        aliases.append(model.state_dict()["weight"])
        optimizer = METHODS[method](torch.optim.SGD(model.parameters(), 0.2), model, comm)
        for _ in range(9):
            step(model, optimizer, comm.rank)
            assert [alias.item() for alias in aliases] == [weight.item()] * 5
        optimizer.flush()
        return aliases[0].item()

    first, second = run_threads(2, work)
    assert first == second > 0.5


def test_a_dict_for_checkpoints_from_before_the_training_saves_the_trained_weights(tmp_path):
    def work(comm):
        model = zero_model()
        checkpoint = {"model": model.state_dict()}
        optimizer = METHODS["post-local"](torch.optim.SGD(model.parameters(), 0.25), model, comm)
        step(model, optimizer, comm.rank)
        if comm.rank == 0:
            torch.save(checkpoint, tmp_path / "model.pt")

    run_threads(2, work)
    # The mean of 0 and 1.
    assert torch.load(tmp_path / "model.pt")["model"]["weight"].item() == 0.5


def test_parameters_stay_views_of_the_programs_flat_buffer():
    def work(comm):
        flat = torch.zeros(4)
        params = [nn.Parameter(flat[::2]), nn.Parameter(flat[1::2])]
        averager = ours.PeriodicModelAverager(100, 0, comm)
        averager.average_parameters(params)
        flat += torch.arange(4) * comm.rank
        averager.flush(params)
        return flat.tolist()

    assert run_threads(2, work) == [[0, 0.5, 1, 1.5]] * 2


def test_an_earlier_state_dict_of_the_optimizer_follows_its_averaged_state():
    def work(comm):
        model = zero_model()
        inner = torch.optim.SGD(model.parameters(), 0.0, momentum=0.5)
        optimizer = ours.LocalSGD(inner, 2, state="mean", comm=comm)
        step(model, optimizer, comm.rank)
        alias = inner.state[model.weight]["momentum_buffer"].detach()
        step(model, optimizer, comm.rank)
        return alias.item()

    # The gradients are 0 and -4, so the momenta are 0 and -6.
    assert run_threads(2, work) == [-3, -3]


def test_a_gradient_that_the_program_keeps_is_not_overwritten_by_the_next():
    def work(comm):
        model = zero_model()
        optimizer = METHODS["AutoSGD"](torch.optim.SGD(model.parameters(), 0.25), model, comm)
        gradients = []
        for _ in range(3):
            step(model, optimizer, comm.rank)
            gradients.append(model.weight.grad)
        return [gradient.item() for gradient in gradients]

    assert run_threads(2, work) == [[-2, -1, -0.5]] * 2


def test_gradients_stay_views_of_the_programs_flat_buffer():
    def work(comm):
        model = zero_model()
        flat = torch.zeros(1)
        model.weight.grad = flat.view(1, 1)
        optimizer = METHODS["AutoSGD"](torch.optim.SGD(model.parameters(), 0.25), model, comm)
        for _ in range(2):
            flat.zero_()
            (model(torch.ones(1)) - 2 * comm.rank).square().sum().backward()
            optimizer.step()
        return flat.item(), model.weight.item()

    assert run_threads(2, work) == [(-1, 0.75)] * 2


def test_a_gradient_that_repeats_its_elements_gets_the_mean():
    def work(comm):
        model = nn.Linear(2, 1, bias=False)
        stage = ours.GradientStage(model, ours.PeriodicModelAverager(2, 100, comm))
        (model.weight.grad,) = torch.autograd.grad(comm.rank * model.weight.sum(), model.weight)
        stage.average()
        return model.weight.grad.tolist()

    assert run_threads(2, work) == [[[0.5, 0.5]]] * 2


@pytest.mark.parametrize("method", ["post-local", "OverlappedSGD"])
def test_a_round_leaves_a_graph_valid_that_is_still_needed(method):
    def work(comm):
        model = zero_model()
        optimizer = METHODS[method](torch.optim.SGD(model.parameters(), 0.25), model, comm)
        loss = model.weight.square().sum()
        for _ in range(6):
            optimizer.step()
        optimizer.flush()
        loss.backward()

    run_threads(2, work)


FORKING = """
import os, sys, torch
from localsgd import solo
from localsgd.torch import LocalSGD

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
if sys.argv[1] == "before":
    model.share_memory()
optimizer = LocalSGD(torch.optim.SGD(model.parameters(), 1.0), 2, model=model, comm=solo())
if sys.argv[1] == "after":
    model.share_memory()
model.weight.grad = -torch.ones(1, 1)
optimizer.step()
waits, wakes = os.pipe()
if os.fork() == 0:
    os.read(waits, 1)
    os.write(1, b"%d " % model.weight.item())
    model.weight.data.fill_(9)
    os._exit(0)
for _ in range(3):
    optimizer.step()
os.write(wakes, b".")
os.wait()
print(int(model.weight.item()))
"""


@pytest.mark.parametrize(
    ("is_shared", "weights"), [("never", "1 4"), ("before", "4 9"), ("after", "4 9")]
)
def test_a_forked_child_shares_the_weights_only_after_share_memory(is_shared, weights):
    ended = run_program([sys.executable, "-W", "error::UserWarning", "-c", FORKING, is_shared])
    assert ended.stdout.strip() == weights, ended.stderr
