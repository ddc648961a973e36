"""A step calls only the parts that are in use, and finds those that are added later."""

import gc
import sys

import numpy as np
import pytest

from localsgd import (
    Arena,
    HierarchicalModelAverager,
    LocalSGD,
    ModelAverager,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    ShardSampler,
    every,
    lr,
    optim,
    outer,
    run_threads,
)
from support.kernels import require_kernels

pytestmark = pytest.mark.main


class Still:
    def __init__(self, params):
        self.param_groups = [{"params": params, "lr": 1.0}]

    def step(self):
        pass


def calls_of_a_later_step(step, *args, inner=None):
    """The Python functions that step 111 calls, without those of the inner optimizer's step."""
    for _ in range(110):
        step(*args)
    names = []
    inner_frames = []

    def note(frame, event, _):
        if inner is not None and frame.f_code is inner.__code__:
            if event == "call":
                inner_frames.append(frame)
            elif event == "return":
                inner_frames.pop()
        elif event == "call" and not inner_frames:
            names.append(frame.f_code.co_name)

    gc.disable()
    sys.setprofile(note)
    try:
        step(*args)
    finally:
        sys.setprofile(None)
        gc.enable()
    return names


def assert_few_calls(count_calls, most):
    """In a new thread, which has none of the samplers of other tests."""
    few, many = (run_threads(1, count_calls, list(np.zeros((count, 2))))[0] for count in (2, 40))
    assert few == many
    assert 0 < len(few) <= most, few


@pytest.mark.parametrize(
    ("make", "convert"),
    [
        (lambda: PeriodicModelAverager(16), list),
        (lambda: PeriodicModelAverager(16, warmup_steps=3), Arena),
        (lambda: PeriodicModelAverager(16, outer=outer.SGD(0.5)), list),
        (lambda: HierarchicalModelAverager({4: "host", 16: "world"}), lambda a: dict(enumerate(a))),
    ],
)
def test_a_step_of_an_averager_without_a_round_makes_at_most_12_calls(make, convert):
    def count_calls(comm, arrays):
        averager = make()
        params = convert(arrays)
        averager.begin(params)
        return calls_of_a_later_step(averager.average_parameters, params)

    assert_few_calls(count_calls, 12)


@pytest.mark.parametrize(
    ("make", "convert"),
    [
        (lambda: PeriodicModelAverager(16), list),
        (lambda: PeriodicModelAverager(16), lambda arrays: dict(enumerate(arrays))),
        (lambda: PeriodicModelAverager(16, warmup_steps=3), Arena),
        (lambda: HierarchicalModelAverager({4: "host", 16: "world"}), list),
    ],
)
def test_a_planned_step_without_a_round_makes_at_most_2_calls(make, convert):
    def count_calls(comm, arrays):
        return calls_of_a_later_step(make().average_parameters, convert(arrays))

    assert_few_calls(count_calls, 2)


@pytest.mark.parametrize(
    ("make", "convert"),
    [
        (lambda: PeriodicModelAverager(2), list),
        (lambda: PeriodicModelAverager(2), lambda arrays: dict(enumerate(arrays))),
        (lambda: PeriodicModelAverager(2), Arena),
        (lambda: HierarchicalModelAverager({2: "host", 4: "world"}), list),
        (lambda: HierarchicalModelAverager({1: "host", 2: "world"}), list),
        (lambda: HierarchicalModelAverager({1: "host", 3: 1, 2: "world"}), list),
    ],
    ids=["list", "dict", "arena", "lower level", "top level", "three levels"],
)
def test_a_planned_round_makes_at_most_25_calls(make, convert):
    """With one rank, since the calls of a wait depend on its length."""
    require_kernels()

    def count_calls(comm, arrays):
        averager = make()
        params = convert(arrays)
        names = calls_of_a_later_step(averager.average_parameters, params)
        assert "run_planned" in names
        return names

    assert_few_calls(count_calls, 25)


@pytest.mark.parametrize(
    "make",
    [
        lambda arrays: PostLocalSGDOptimizer(Still(arrays), PeriodicModelAverager(16)),
        lambda arrays: LocalSGD(optim.SGD(Arena(arrays), lr=0.1), 16),
    ],
)
def test_a_step_of_the_wrapper_without_a_round_makes_at_most_25_calls(make):
    def count_calls(comm, arrays):
        training = make(arrays)
        return calls_of_a_later_step(training.step, inner=type(training.optim).step)

    assert_few_calls(count_calls, 25)


def test_the_watch_on_writes_adds_14_calls_to_a_step_with_an_anchor():
    def count_calls(comm, arrays):
        averager = PeriodicModelAverager(16, outer=outer.SGD(0.5))
        return calls_of_a_later_step(PostLocalSGDOptimizer(Still(arrays), averager).step)

    assert_few_calls(count_calls, 18 + 14)


def test_a_step_with_an_own_optimizer_and_no_options_makes_at_most_8_calls():
    def count_calls(comm, arrays):
        training = PostLocalSGDOptimizer(Still(arrays), PeriodicModelAverager(16))
        return calls_of_a_later_step(training.step)

    assert_few_calls(count_calls, 8)


def test_a_sampler_that_is_made_during_training_weighs_the_next_round():
    def work(comm):
        w = np.zeros(1)
        averager = ModelAverager(every(2))
        for _ in range(4):
            averager.average_parameters(w)
        w += 4 * comm.rank
        for _ in ShardSampler(8, 1 + 2 * comm.rank, seed=0):
            averager.average_parameters(w)
        return w.item()

    assert run_threads(2, work) == [3, 3]


def test_a_running_wrapper_follows_a_new_rate_averager_and_second_model():
    def work(comm):
        training = PostLocalSGDOptimizer(Still([np.zeros(1)]), ModelAverager(every(100)))

        def train():
            for _ in range(5):
                training.step()

        train()
        training.param_groups[0]["initial_lr"] = 1.0
        training.rate = lr.cosine(18)
        train()
        assert training.param_groups[0]["lr"] == pytest.approx(0.5)
        training.rate = None
        train()
        training.averager = ModelAverager(every(2), outer=outer.SGD(0.5))
        train()
        assert training.rounds == 2
        training.averager = ModelAverager(every(100))
        train()
        second = PostLocalSGDOptimizer(Still([np.zeros(1)]), training.averager)
        second.step()
        with pytest.raises(ValueError, match="its own averager"):
            training.step()

    run_threads(1, work)
