"""Outer optimizers under torch's: the core's results to the bit, and saved as torch saves."""

from __future__ import annotations

import copy
import io
import pickle
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import localsgd
import localsgd.torch as ours
from localsgd import Arena, ModelAverager, every, optim, outer, run_threads

pytestmark = pytest.mark.main

DILOCO = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
MADE = [
    lambda: outer.SGD(**DILOCO),
    lambda: outer.SlowMo(lambda: 0.1, beta=0.6),
    lambda: outer.Yogi(0.1),
    lambda: outer.using(optim.AdamW, lr=0.1, eps=0.1),
]


def gradient(rank: int, step: int) -> np.ndarray:
    """Local steps are of half of it: torch may round once where numpy rounds twice."""
    return np.random.default_rng(100 * rank + step).normal(size=(3, 5)).astype(np.float32)


def in_numpy(comm: Any, made: Any, steps: int) -> bytes:
    arena = Arena({"w": np.ones((3, 5), np.float32)}, comm)
    averager = ModelAverager(every(3), comm, outer=made())
    training = localsgd.PostLocalSGDOptimizer(optim.SGD(arena, lr=0.5), averager)
    for step in range(steps):
        arena.grad["w"] = gradient(comm.rank, step)
        training.step()
    return arena.flat.tobytes()


def begun(comm: Any, made: Any) -> tuple[nn.Parameter, Any]:
    param = nn.Parameter(torch.ones(3, 5))
    averager = ModelAverager(every(3), comm, outer=made())
    return param, ours.PostLocalSGDOptimizer(torch.optim.SGD([param], lr=0.5), averager)


def train(param: nn.Parameter, optimizer: Any, rank: int, steps: range) -> None:
    for step in steps:
        param.grad = torch.from_numpy(gradient(rank, step))
        optimizer.step()


@pytest.mark.parametrize("made", MADE)
@pytest.mark.parametrize(("size", "hosts"), [(1, "1"), (2, "2"), (3, "2+1"), (4, "4")])
def test_training_has_the_bits_of_the_core(size: int, hosts: str, made: Any) -> None:
    def body(comm: Any) -> bool:
        param, optimizer = begun(comm, made)
        train(param, optimizer, comm.rank, range(8))
        return param.detach().numpy().tobytes() == in_numpy(comm, made, 8)

    assert run_threads(size, body, hosts=hosts) == [True] * size


@pytest.mark.parametrize("saved_at", range(7))
def test_resuming_from_a_file_equals_never_stopping_to_the_bit(saved_at: int) -> None:
    """Saved by torch, and loaded as from a stranger."""

    def body(comm: Any) -> bool:
        made = MADE[0]
        param, optimizer = begun(comm, made)
        train(param, optimizer, comm.rank, range(saved_at))
        file = io.BytesIO()
        torch.save({"param": param.detach(), "optimizer": optimizer.state_dict()}, file)
        file.seek(0)
        saved = torch.load(file, weights_only=True)
        resumed, other = begun(comm, made)
        with torch.no_grad():
            resumed.copy_(saved["param"])
        other.load_state_dict(saved["optimizer"])
        train(resumed, other, comm.rank, range(saved_at, 8))
        return resumed.detach().numpy().tobytes() == in_numpy(comm, made, 8)

    assert run_threads(3, body, hosts="2+1") == [True] * 3


NAMED_LIKE_TORCH = {
    "periodic": lambda lib, **options: lib.PeriodicModelAverager(2, **options),
    "hierarchy": lambda lib, **options: lib.HierarchicalModelAverager({2: 1, 4: 2}, **options),
}


@pytest.mark.parametrize("kind", NAMED_LIKE_TORCH)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_the_classes_of_torch_take_the_options_of_the_core(kind, is_wrapped):
    def work(comm):
        def made(lib):
            options = {"outer": outer.SGD(**DILOCO), "compress": localsgd.codecs.Int8()}
            return NAMED_LIKE_TORCH[kind](lib, comm=comm, **options)

        arena = Arena({"w": np.ones((3, 5), np.float32)}, comm)
        param = nn.Parameter(torch.ones(3, 5))
        of_numpy, of_torch = made(localsgd), made(ours)
        assert isinstance(of_torch, type(of_numpy))
        of_numpy.begin(arena)
        optimizer = torch.optim.SGD([param], lr=0.5)
        if is_wrapped:
            optimizer = ours.PostLocalSGDOptimizer(optimizer, of_torch)
        else:
            of_torch.begin(iter([param]))
        for step in range(9):
            arena["w"] -= 0.5 * gradient(comm.rank, step)
            of_numpy.average_parameters(arena)
            param.grad = torch.from_numpy(gradient(comm.rank, step))
            optimizer.step()
            if not is_wrapped:
                of_torch.average_parameters(iter([param]))
        return param.detach().numpy().tobytes() == arena.flat.tobytes()

    assert run_threads(2, work, hosts="1+1") == [True, True]


def test_outer_steps_without_a_wrapper_need_an_equal_start():
    def work(comm):
        param = nn.Parameter(torch.full((2,), float(comm.rank)))
        averager = ours.PeriodicModelAverager(2, comm=comm, outer=outer.SGD(**DILOCO))
        with pytest.raises(ValueError, match="begin"):
            averager.average_parameters([param])
        averager.begin([param])
        with pytest.raises(localsgd.MismatchError, match="must begin with equal parameters"):
            averager.average_parameters([param])
        averager.flush([param])
        averager.average_parameters([param])
        return param.tolist()

    assert run_threads(2, work) == [[0.5, 0.5]] * 2


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))])
def test_a_copy_keeps_the_outer_momentum(duplicate):
    def train(optimizer):
        (param,) = optimizer.param_groups[0]["params"]
        for _ in range(4):
            param.grad = torch.ones(1)
            optimizer.step()
        return param.item()

    averager = ours.PeriodicModelAverager(2, outer=outer.SGD(**DILOCO))
    sgd = torch.optim.SGD([nn.Parameter(torch.zeros(1))], 0.5)
    optimizer = ours.PostLocalSGDOptimizer(sgd, averager)
    train(optimizer)
    copied = duplicate(optimizer)
    assert train(copied) == train(optimizer)
