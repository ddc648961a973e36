"""A loop that steps the inner optimizer instead of its wrapper is refused."""

import copy
import gc
import pickle
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd import (
    SCAFFOLD,
    Arena,
    DiLoCo,
    LocalSGD,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    optim,
    run_threads,
    solo,
)
from localsgd.optim.optimizer import STEP_COUNTERS

ADVICE = r"call step\(\) of the wrapper"


class Descent:
    def __init__(self):
        self.param_groups = [{"params": [np.zeros(1)]}]

    def step(self, change=1.0):
        self.param_groups[0]["params"][0] += change
        return self.param_groups[0]["params"][0].item()


class Inheriting(Descent):
    pass


def namespace():
    inner = Descent()
    return SimpleNamespace(param_groups=inner.param_groups, step=inner.step)


def sgd(comm=None, name="w"):
    return optim.SGD(Arena({name: np.zeros(1)}, comm or solo()), lr=1.0)


def wrapped(inner, comm=None):
    return PostLocalSGDOptimizer(inner, PeriodicModelAverager(4, comm=comm or solo()))


@pytest.mark.parametrize(
    ("make", "wrap"),
    [
        pytest.param(sgd, lambda inner, comm: DiLoCo(inner, 8), marks=pytest.mark.main),
        (sgd, lambda inner, comm: SCAFFOLD(inner, 8)),
        (sgd, lambda inner, comm: LocalSGD([sgd(comm, "b"), inner], 8)),
        (lambda comm: Descent(), wrapped),
        (lambda comm: Inheriting(), wrapped),
        (lambda comm: namespace(), wrapped),
    ],
)
def test_the_third_step_raises_on_every_rank(make, wrap):
    def work(comm):
        inner = make(comm)
        training = wrap(inner, comm)
        inner.step()
        inner.step()
        with pytest.raises(RuntimeError, match=ADVICE):
            inner.step()
        training.step()

    run_threads(2, work)


@pytest.mark.parametrize("make", [sgd, Descent])
@pytest.mark.parametrize(
    "way", ["before", "after", "closed", "own calls", "flushes", "unused wrapper", "deleted"]
)
def test_other_steps_of_the_inner_optimizer_are_accepted(make, way):
    inner = make()
    for _ in range(5 * (way == "before")):
        inner.step()
    training = wrapped(inner)
    if way in ("before", "after"):
        training.step()
    elif way == "closed":
        training.close()
    elif way == "deleted":
        training = None
    other = wrapped(inner) if way == "unused wrapper" else inner
    for _ in range(5):
        other.step()
        if way == "own calls":
            params = getattr(inner, "arenas", inner.param_groups[0]["params"])
            training.averager.average_parameters(params)
        elif way == "flushes":
            training.flush()


@pytest.mark.parametrize("make", [sgd, Descent, Inheriting, namespace])
@pytest.mark.parametrize("end", ["step", "close", "delete"])
def test_the_optimizer_gets_its_method_back(make, end):
    # Wrappers of earlier tests may still watch the class.
    gc.collect()
    inner = make()
    before = inner.step, id(inner) in STEP_COUNTERS, set(vars(type(inner)))
    training = wrapped(inner)
    assert (inner.step, id(inner) in STEP_COUNTERS) != before[:2]
    if end == "delete":
        del training
        gc.collect()
    else:
        getattr(training, end)()
    assert (inner.step, id(inner) in STEP_COUNTERS, set(vars(type(inner)))) == before


@pytest.mark.parametrize("make", [Descent, namespace])
def test_a_watched_optimizer_has_no_new_attribute_and_its_copies_are_independent(make):
    inner = make()
    training = wrapped(inner)
    assert list(vars(inner)) == list(vars(make()))
    for copied in (copy.deepcopy(inner), pickle.loads(pickle.dumps(inner))):
        assert [copied.step(change=2) for _ in range(4)] == [2, 4, 6, 8]
    assert training.step() == 1


def test_a_copy_of_a_wrapped_optimizer_steps_with_its_own_groups():
    def work(comm):
        params = Arena({"w": np.zeros(1)}, comm)
        inner = optim.SGD(params, lr=0.1)
        training = LocalSGD(inner, 2)
        probe = copy.copy(training.optim)
        probe.param_groups = [{**inner.param_groups[0], "lr": 1.0}]
        params.grad["w"] += 1
        probe.step()
        return params["w"].item(), inner.step.__name__

    assert run_threads(2, work) == [(-1, "step")] * 2
