"""A period that grows during training, and schedules as the period of a method."""

import re

import numpy as np
import pytest

from localsgd import (
    EASGD,
    SCAFFOLD,
    AdaComm,
    Arena,
    DiLoCo,
    LocalSGD,
    ModelAverager,
    ProportionalAverager,
    SlowMo,
    every,
    optim,
    run_threads,
    solo,
    when,
)


def rounds_with(comm, replace):
    averager = ModelAverager(every(2), comm)
    rounds = []
    for step in range(1, 21):
        if averager.average_parameters(np.zeros(1)):
            rounds.append(step)
            replace(averager)
    return rounds


def follow_advice(averager):
    with pytest.raises(AttributeError) as error:
        averager.period += 1
    advice = re.search(r"set schedule = (every.*) in the averager", str(error.value))[1]
    averager.schedule = eval(advice, {"every": every, "averager": averager})


@pytest.mark.main
def test_the_advice_of_the_error_makes_the_period_grow():
    assert rounds_with(solo(), follow_advice) == [2, 5, 9, 14, 20]


def test_an_averager_that_counts_from_step_0_gets_advice_that_it_can_follow():
    averager = ProportionalAverager(3, solo())
    follow_advice(averager)
    assert averager.period == 4


def test_new_schedules_that_are_due_early_keep_their_rounds_and_warn_once():
    def grow(averager):
        averager.schedule = every(averager.period + 1)

    with pytest.warns(UserWarning, match=r"every\(5\), set after step 4.*after=") as caught:
        assert run_threads(2, rounds_with, grow) == [list(range(2, 21))] * 2
    assert len(caught) == 1


def test_a_schedule_that_is_set_again_in_each_step_gets_no_warning():
    averager = ModelAverager(every(3), solo())
    for step in range(40):
        averager.schedule = every(3 if step < 10 else 16)
        averager.average_parameters(np.zeros(1))


@pytest.mark.parametrize("options", [{"after": -1}, {"after": 2, "warmup_steps": 3}])
def test_an_invalid_start_is_refused(options):
    with pytest.raises(ValueError, match="after must be"):
        every(4, **options)


def train(comm, method, period, **options):
    """The steps with rounds, and the last value."""
    params = Arena(np.zeros(1), comm)
    training = method(optim.SGD(params, lr=0.25), period, **options)
    rounds = []
    for step in range(1, 13):
        params.grad.flat[:] = (1 + comm.rank) * (params.flat - comm.rank)
        training.step()
        if training.rounds > len(rounds):
            rounds.append(step)
    return rounds, params.flat.item()


@pytest.mark.parametrize("method", [LocalSGD, DiLoCo, SlowMo, EASGD, SCAFFOLD])
@pytest.mark.parametrize("start", ["warmup_steps", "synchronous_steps"])
def test_a_schedule_gives_the_bits_of_the_period_with_the_same_rounds(method, start):
    def work(comm):
        for options in ({}, {start: 3}):
            schedule = when(lambda step: step % 3 == 0)
            assert train(comm, method, schedule, **options) == train(comm, method, 3, **options)
        assert train(comm, method, when(lambda step: step in (2, 5, 9)))[0] == [2, 5, 9]

    run_threads(2, work)


@pytest.mark.parametrize(
    ("schedule", "remedy"),
    [(every(4, warmup_steps=3), "only to the method"), (AdaComm(4), "leave these options out")],
)
def test_a_warm_up_that_does_not_fit_the_schedule_is_refused(schedule, remedy):
    with pytest.raises(ValueError, match=remedy):
        train(solo(), LocalSGD, schedule, warmup_steps=2)
