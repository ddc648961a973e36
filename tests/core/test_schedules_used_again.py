"""Every averaging schedule: its rounds by hand, used for a second training, and resumed."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import numpy as np
import pytest

from localsgd import (
    AdaComm,
    Arena,
    Checkpoints,
    Communicator,
    Guard,
    HierarchicalModelAverager,
    LocalSGD,
    ModelAverager,
    OverlappedSGD,
    Schedule,
    Timed,
    aligned,
    every,
    optim,
    post_local,
    quadratic,
    run_threads,
    solo,
    when,
)
from support.workers import outcomes


class Seconds:
    """A clock that the training sets."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


Make = Callable[[Seconds], Schedule]
# Steps take a second. Losses are 16 at first, and 4 from step 9 on.
ROUNDS: dict[str, tuple[Make, list[int]]] = {
    "every": (lambda _: every(7), [7, 14, 21, 28, 35]),
    "every, synchronous first": (lambda _: every(9, synchronous_steps=2), [1, 2, 11, 20, 29, 38]),
    "every, after a warm-up": (lambda _: every(9, warmup_steps=2), [11, 20, 29, 38]),
    "post_local": (lambda _: post_local(9, 2), [3, 12, 21, 30, 39]),
    "aligned": (lambda _: aligned(9, 2), [10, 19, 28, 37]),
    "when": (lambda _: when(lambda step: step in (3, 30)), [3, 30]),
    # (1 / 0.25)² = 16 steps; from step 16 on (1 / 0.5)² = 4, and a rate of 0.125 would be 64.
    "quadratic": (
        lambda _: quadratic(
            2, 1.0, lambda step: 0.25 if step < 16 else 0.5 if step < 24 else 1 / 8
        ),
        [16, 20, 24],
    ),
    # A round that begins at a rate of 0 ends as soon as the rate asks for one.
    "quadratic, restarted": (
        lambda _: quadratic(4, 1.0, lambda step: 0.0 if step < 20 else 0.5),
        [20 + 1, 25, 29, 33, 37],
    ),
    # Growth first, then 10 seconds a round.
    "timed": (lambda clock: Timed(10.0, growth=4, clock=clock), [1, 5, 15, 25, 35]),
    # After two rounds sqrt(4 / 16) · 8 = 4; then no shorter, so halved after every round.
    "adacomm": (lambda clock: AdaComm(8, 0.0, clock=clock), [8, 16, 20, 22, *range(23, 41)]),
}


def rounds(schedule: Schedule, clock: Seconds, stop: int = 0, saved: object = None) -> list[int]:
    """After which of 40 steps there are rounds; if stopped, by a new averager from there on."""
    arena = Arena({"x": np.zeros(1)}, solo(), grad=False)
    averager, found = ModelAverager(schedule, solo()), []
    for step in range(1, 41):
        clock.now += 1.0
        if isinstance(schedule, AdaComm):
            schedule.record_loss(16.0 if step < 9 else 4.0)
        if averager.average_parameters(arena):
            found.append(step)
        if step == stop:
            state, clock.now = averager.state_dict(), 1000.0
            averager = ModelAverager(schedule, solo())
            averager.load_state_dict(state)
    return found


@pytest.mark.parametrize("name", ROUNDS)
def test_rounds_are_those_of_the_definition_also_when_used_again_and_resumed(name: str) -> None:
    (make, expected), clock = ROUNDS[name], Seconds()
    schedule = make(clock)
    assert rounds(schedule, clock) == expected
    clock.now += 100.0
    assert rounds(schedule, clock) == expected
    for stop in (1, 10, 12, 26):
        assert rounds(make(clock), clock, stop) == expected


@pytest.mark.parametrize(
    "use",
    [
        lambda arena, timed: Checkpoints("unused", {"params": arena}, arena.comm, when=timed),
        lambda arena, timed: LocalSGD(
            optim.SGD(arena, 0.1, momentum=0.5), 4, state={"momentum_buffer": timed}
        ),
        lambda arena, timed: LocalSGD(optim.SGD(arena, 0.1), 4, guard=Guard(verify=timed)),
    ],
    ids=["checkpoints", "state", "guard"],
)
def test_a_schedule_that_decides_is_refused_where_it_gets_no_reports(use: Any) -> None:
    """There it would keep its first period: ``Timed(600)`` would save after every step."""
    with pytest.raises(TypeError, match=r"as every\(\d+\).*got Timed\(600"):
        use(Arena({"x": np.zeros(1)}, solo()), Timed(600.0))


def test_one_schedule_that_decides_for_several_threads_is_refused() -> None:
    schedule = Timed(10.0)

    def work(comm: Communicator) -> None:
        ModelAverager(schedule, comm)

    found = [str(outcome) for outcome in outcomes(3, work)]
    assert all("each worker must have its own Timed" in words for words in found)


def test_a_timed_round_of_unknown_length_leaves_the_period() -> None:
    """Earlier releases saved no seconds; steps of 1 s, 3 of them after the load of 1 of a round."""
    clock = Seconds()
    averager = ModelAverager(Timed(4.0, first_period=4, clock=clock), solo())
    state = {**averager.state_dict(), "step": 1, "decided": {"period": 4, "last_round": 0}}
    averager.load_state_dict(state)
    arena, found = Arena({"x": np.zeros(1)}, solo(), grad=False), []
    for _ in range(15):
        clock.now += 1.0
        if averager.average_parameters(arena):
            found.append(averager.step)
    assert found == [4, 8, 12, 16]


def test_the_schedule_can_be_replaced_and_the_period_alone_cannot() -> None:
    def work(comm: Communicator) -> list[int]:
        averager, found = ModelAverager(every(4), comm), []
        arena = Arena({"x": np.zeros(1)}, comm, grad=False)
        for step in range(1, 25):
            if step == 9:
                with pytest.raises(AttributeError, match=r"set schedule = every\(8, after="):
                    averager.period = 8
                averager.schedule = every(8)
            if averager.average_parameters(arena):
                found.append(step)
        return found

    assert run_threads(2, work) == [[4, 8, 16, 24]] * 2


def test_a_schedule_can_be_copied_for_another_thread_before_its_first_step() -> None:
    schedule = Timed(1.0)
    averager = ModelAverager(schedule, solo())
    assert deepcopy(averager).step == 0
    assert run_threads(2, lambda comm: ModelAverager(deepcopy(schedule), comm).step) == [0, 0]


@pytest.mark.main
def test_the_advice_for_another_period_works():
    training = LocalSGD(optim.SGD(Arena(np.zeros(2)), lr=0.1), period=16)
    training.schedule = every(2)
    for _ in range(16):
        training.step()
    assert training.rounds == 8
    with pytest.raises(AttributeError, match="continue with a new averager"):
        HierarchicalModelAverager({4: "world"}).period = 2


@pytest.mark.main
def test_a_method_refuses_a_schedule_that_it_cannot_follow():
    training = OverlappedSGD(optim.SGD(Arena(np.zeros(2), solo()), lr=0.1), 4, delay=1)
    with pytest.raises(ValueError, match="schedule"):
        training.schedule = every(2)
    assert training.period == 4
