"""A program that writes to its weights in local steps gets the same from numpy and from torch."""

import numpy as np
import pytest
import torch

import localsgd
import localsgd.torch
from localsgd import Arena, Guard, optim, run_threads

TARGET = np.linspace(0.5, 1.5, 24).reshape(4, 6)
ROUNDS = {"period": 8, "bits": 8, "outer_momentum": 0.5}
OPTIONS = {
    "chosen": {},
    "in the background": {"settings": {0: {**ROUNDS, "delay": 3, "fragments": 2}}},
    "blocking": {"settings": {0: ROUNDS}},
    "another guard": {"settings": {0: {**ROUNDS, "delay": 3}}, "guard": Guard("leave out")},
    "a switch": {"settings": {0: {**ROUNDS, "delay": 3}, 52: {"equalizes": True}}},
}


def reset(weights, step, rank):
    if step == 50:
        weights[...] = TARGET


def reset_on_one_rank(weights, step, rank):
    reset(weights, step if rank else 0, rank)


def shrink(weights, step, rank):
    weights[...] = np.sign(weights) * np.maximum(np.abs(weights) - 2**-9, 0)


def normalize_regularly(weights, step, rank):
    if step % 20 == 0:
        weights /= np.linalg.norm(weights) / 4


def in_numpy(comm, options):
    params = Arena({"w": np.zeros_like(TARGET)}, comm)
    training = localsgd.AutoSGD(optim.SGD(params, lr=2**-6), synchronous=False, **options)

    def step(gradient):
        params.grad["w"] += gradient
        training.step()

    return training, params["w"], step


def in_torch(comm, options):
    model = torch.nn.ParameterDict({"w": torch.zeros(TARGET.shape, dtype=torch.float64)})
    inner = torch.optim.SGD(model.parameters(), lr=2**-6)
    training = localsgd.torch.AutoSGD(inner, model=model, comm=comm, synchronous=False, **options)

    def step(gradient):
        training.zero_grad()
        (model["w"] * torch.from_numpy(gradient)).sum().backward()
        training.step()

    return training, model["w"].detach().numpy(), step


@pytest.mark.parametrize(
    ("write", "name"),
    [
        *((reset, name) for name in OPTIONS),
        (reset_on_one_rank, "in the background"),
        (shrink, "chosen"),
        (normalize_regularly, "in the background"),
    ],
)
def test_both_give_the_same_weights_and_settings(write, name, monkeypatch):
    monkeypatch.setenv("LOCALSGD_SLOW_LINK", "1")

    def work(comm, begin):
        training, weights, take_step = begin(comm, OPTIONS[name])
        for step in range(1, 101):
            take_step(weights - TARGET + (comm.rank - 1) / 8)
            write(weights, step, comm.rank)
        training.flush()
        return weights.copy(), training.setting, training.rounds

    (ours, *counts), _, _ = run_threads(3, work, in_numpy, hosts="1+1+1")
    (theirs, *expected), _, _ = run_threads(3, work, in_torch, hosts="1+1+1")
    assert counts == expected
    # With a scaled learning rate, torch's step may round only once.
    np.testing.assert_allclose(ours, theirs, rtol=1e-9)
