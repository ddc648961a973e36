"""A warm-up in which workers drift apart gives one warning, and any other gives none."""

import warnings
from contextlib import nullcontext

import numpy as np
import pytest

from localsgd import (
    Arena,
    GradientStage,
    HierarchicalModelAverager,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
    average_parameters,
    optim,
    run_threads,
)

pytestmark = pytest.mark.main

WARMUP = 7


def train(comm, *, by_hand=0, has_stage=False, is_uneven=False):
    params = Arena({"w": np.zeros(1)})
    stage = GradientStage() if has_stage else None
    averager = PeriodicModelAverager(4, WARMUP)
    training = PostLocalSGDOptimizer(optim.SGD(params, lr=0.5), averager, gradients=stage)
    with training.uneven() if is_uneven else nullcontext():
        for step in range(1 if is_uneven and comm.rank else WARMUP + 1):
            params.grad["w"] += params["w"] - 2 * comm.rank
            if step < by_hand:
                average_parameters(params.grad)
            training.step()
    return params["w"].item()


def outcome(work, **options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        ends = run_threads(2, lambda comm: work(comm, **options))
    return ends, [str(each.message) for each in caught]


@pytest.mark.parametrize("options", [{}, {"by_hand": WARMUP - 1}, {"is_uneven": True}])
def test_one_warning_gives_the_line_that_averages_gradients(options):
    _, [message] = outcome(train, **options)
    assert "ends at step 7" in message and "gradients=GradientStage(" in message


@pytest.mark.parametrize("options", [{"by_hand": WARMUP}, {"has_stage": True}])
def test_averaged_gradients_give_synchronous_sgd_without_a_warning(options):
    assert outcome(train, **options) == ([1 - 0.5 ** (WARMUP + 1)] * 2, [])


def test_an_averager_without_an_optimizer_warns_too():
    def work(comm):
        averager = HierarchicalModelAverager({2: 1, 4: 2}, WARMUP)
        for _ in range(20):
            averager.average_parameters(np.full(1, float(comm.rank)))

    assert len(outcome(work)[1]) == 1


def test_the_first_rank_can_warm_up_alone():
    def work(comm):
        params = Arena({"w": np.zeros(1)})
        averager = PeriodicModelAverager(4, WARMUP)
        for _ in range(0 if comm.rank else WARMUP):
            params.flat += 1
            averager.average_parameters(params)
        comm.broadcast(params.flat, 0)
        averager.step = WARMUP
        params.flat += comm.rank
        averager.average_parameters(params)
        return params.flat.item()

    assert outcome(work) == ([7.5, 7.5], [])


def test_equal_workers_get_no_warning_within_uneven():
    def work(comm):
        params = Arena({"w": np.zeros(1)})
        training = PostLocalSGDOptimizer(optim.SGD(params, lr=1), PeriodicModelAverager(4, WARMUP))
        with training.uneven():
            for _ in range(WARMUP + 1):
                params.grad.flat += 1
                training.step()

    assert outcome(work)[1] == []
