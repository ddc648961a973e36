"""A period that grows during training, and schedules as the period of a method."""

import re
from types import SimpleNamespace

import numpy as np
import pytest

from localsgd import (
    EASGD,
    SCAFFOLD,
    AdaComm,
    Arena,
    Checkpoints,
    DiLoCo,
    HierarchicalModelAverager,
    LocalSGD,
    ModelAverager,
    PeriodicModelAverager,
    PostLocalSGDOptimizer,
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


def grow(averager):
    averager.schedule = every(averager.period + 1)


def test_a_new_period_counts_from_the_last_round():
    assert run_threads(2, rounds_with, grow) == [[2, 5, 9, 14, 20]] * 2


def rounds_until(averager, last_step, before_step=lambda: None):
    rounds = []
    while averager.step < last_step:
        before_step()
        if averager.average_parameters(np.zeros(1)):
            rounds.append(averager.step)
    return rounds


@pytest.mark.parametrize(
    ("schedule", "expected"),
    [
        (every(3), [3, 6, 9, 25]),
        (every(3, warmup_steps=8), [24]),
        (when(lambda step: step == 7), [7, 23]),
    ],
)
def test_a_schedule_may_be_set_again_in_each_step(schedule, expected):
    averager = ModelAverager(schedule, solo())

    def set_schedule():
        averager.schedule = schedule if averager.step < 10 else every(16)

    assert rounds_until(averager, 30, set_schedule) == expected


@pytest.mark.main
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_resumed_job_keeps_its_grown_period(tmp_path, is_wrapped):
    def job(comm, steps):
        params = {"x": np.zeros(1)}
        averager = part = ModelAverager(every(2), comm)
        if is_wrapped:
            inner = SimpleNamespace(param_groups=[{"params": params}], step=lambda: None)
            part = PostLocalSGDOptimizer(inner, averager)
        rounds = []
        with Checkpoints(tmp_path, {"params": params, "part": part}, when=every(15)) as saves:
            for step in range((saves.load() or 0) + 1, steps + 1):
                before = averager.rounds
                part.step() if is_wrapped else averager.average_parameters(params)
                if averager.rounds > before:
                    rounds.append(step)
                    grow(averager)
                saves.after(step)
        return rounds

    jobs = [run_threads(2, job, steps)[0] for steps in (15, 30, 45)]
    assert jobs == [[2, 5, 9, 14], [20, 27], [35, 44]]


def state_after_step_5(schedule):
    averager = ModelAverager(every(2), solo())
    rounds_until(averager, 5)
    averager.schedule = schedule
    return averager.state_dict()


@pytest.mark.parametrize("by_constructor", [False, True])
def test_a_job_that_starts_with_another_period_keeps_it(by_constructor):
    averager = ModelAverager(every(7 if by_constructor else 2), solo())
    if not by_constructor:
        averager.schedule = every(7)
    with pytest.warns(UserWarning, match=r"continues with every\(7\)"):
        averager.load_state_dict(state_after_step_5(every(3)))
    assert rounds_until(averager, 14) == [7, 14]


def test_a_job_that_sets_the_saved_period_itself_gets_the_saved_rounds():
    averager = ModelAverager(every(2), solo())
    averager.schedule = every(3)
    averager.load_state_dict(state_after_step_5(every(3)))
    assert rounds_until(averager, 10) == [7, 10]


def test_going_back_to_an_earlier_state_restores_its_schedule():
    averager = PeriodicModelAverager(4, comm=solo())
    state = averager.state_dict()
    rounds_until(averager, 6)
    averager.schedule = every(9)
    averager.load_state_dict(state)
    assert rounds_until(averager, 9) == [1, 5, 9]


LATE = when(lambda step: step == 9)


@pytest.mark.parametrize(
    "calls", ["load", "set load", "load set", "load other", "train load set", "load back"]
)
def test_a_schedule_that_no_load_can_restore_must_be_set_again(calls):
    averager = ModelAverager(every(2), solo())
    start = averager.state_dict()
    actions = {
        "load": lambda: averager.load_state_dict(state_after_step_5(LATE)),
        "set": lambda: setattr(averager, "schedule", LATE),
        "other": lambda: setattr(averager, "schedule", every(5)),
        "train": lambda: rounds_until(averager, 5),
        "back": lambda: averager.load_state_dict(start),
    }
    for call in calls.split():
        actions[call]()
    if calls == "load":
        with pytest.raises(ValueError, match="set the averager's schedule on all ranks after"):
            rounds_until(averager, 9)
    else:
        assert rounds_until(averager, 9) == ([2, 4, 6, 8] if "back" in calls else [9])


def test_a_numpy_integer_is_a_step():
    def work(comm):
        averager = HierarchicalModelAverager({5: "host", 20: "world"})
        averager.step = np.uint32(100)
        return rounds_until(averager, 121)

    assert run_threads(4, work, hosts="2+2")[0] == [101, 106, 111, 116, 121]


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
