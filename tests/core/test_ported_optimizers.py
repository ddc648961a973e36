"""The wrapper stands in for a program's optimizer."""

import copy
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd import (
    Arena,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    optim,
    outer,
    solo,
)

pytestmark = pytest.mark.main


class Descent:
    def __init__(self, params, lr=0.5):
        self.param_groups = [{"params": params}]
        self.params = params
        self.lr = lr

    def decay(self, factor):
        self.lr *= factor

    def step(self, params=None):
        self.params[0] += self.lr


def wrapped(inner, kind=PostLocalSGDOptimizer):
    return kind(inner, PeriodicModelAverager(4, comm=solo()))


def test_attributes_of_the_optimizer_can_be_read_set_and_called():
    w = np.zeros(1)
    optimizer = wrapped(Descent([w]))
    optimizer.lr = 4
    optimizer.step()
    optimizer.lr /= 2
    optimizer.decay(0.5)
    optimizer.step()
    assert (w.item(), optimizer.lr, copy.deepcopy(optimizer).lr) == (5, 1, 1)
    optimizer.note = "the wrapper's"
    assert not hasattr(optimizer.optim, "note")
    with pytest.raises(AttributeError, match="'PostLocalSGDOptimizer' object has no attribute 'x'"):
        _ = optimizer.x


def test_so_can_those_of_a_subclass_of_our_optimizers():
    class Noisy(optim.SGD):
        noise = 1

    optimizer = wrapped(Noisy(Arena(np.zeros(1), solo()), lr=1))
    optimizer.noise += 1
    assert optimizer.optim.noise == 2


def test_the_names_of_methods_and_read_only_attributes_are_set_on_the_wrapper():
    class Named(Descent):
        name = property(lambda self: "descent")

    optimizer = wrapped(Named([np.zeros(1)]))
    optimizer.name = "local descent"
    optimizer.decay = lambda: optimizer.optim.decay(0.5)
    optimizer.decay()
    assert (optimizer.name, optimizer.lr) == ("local descent", 0.25)


def test_arrays_that_move_to_another_group_keep_their_anchors():
    head = {"w": np.full(1, 2.0), "b": np.full(1, 4.0)}
    body = {"e": np.zeros(1)}
    inner = SimpleNamespace(param_groups=[{"params": body | head}], step=lambda: None)
    averager = PeriodicModelAverager(4, comm=solo(), outer=outer.SGD(0.5))
    optimizer = PostLocalSGDOptimizer(inner, averager)
    optimizer.step()
    inner.param_groups = [{"params": body}, {"params": head}]
    for _ in range(4):
        optimizer.step()
    assert (head["w"].item(), head["b"].item()) == (2, 4)


def test_an_argument_may_be_a_tuple_that_cannot_be_sliced():
    class Batch(tuple):
        def __getitem__(self, name):
            return getattr(self, name)

    w = np.zeros(1)
    wrapped(Descent([w])).step(Batch())
    assert w.item() == 0.5
