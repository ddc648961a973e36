"""Workers of different speed: shares by hand, weights, and errors."""

from __future__ import annotations

from copy import deepcopy

import numpy as np
import pytest

from localsgd import (
    AdaComm,
    Arena,
    Communicator,
    ModelAverager,
    ProportionalAverager,
    every,
    outer,
    post_local,
    run_threads,
    solo,
)

pytestmark = pytest.mark.main


class Clock:
    """Time that stands still between steps."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


def test_a_slower_worker_takes_fewer_steps() -> None:
    """Worker r takes r + 1 s a step: of 6 steps 6, 3 and 2 fit; all weigh the steps they took.

    Every step of worker r adds r: after the first round of 6 steps each, 6 (0 + 1 + 2) / 3 = 6; the
    second adds (6 · 0 + 3 · 3 + 2 · 4) / 11.
    """

    def work(comm: Communicator) -> list[object]:
        clock = Clock()
        arena = Arena({"x": np.zeros(1)}, comm, grad=False)
        averager = ProportionalAverager(6, comm, clock=clock)
        found: list[object] = []
        taken = 0
        while averager.step < 18:
            clock.now += comm.rank + 1
            arena.flat[...] += comm.rank
            taken += 1
            if averager.average_parameters(arena):
                found.append((averager.step, taken, averager.share))
                taken = 0
                if averager.step == 12:
                    np.testing.assert_allclose(arena.flat, 6 + 17 / 11, rtol=1e-15)
        return found

    shares = [6, 3, 2]
    for found, share in zip(run_threads(3, work), shares, strict=True):
        assert found == [(6, 6, share), (12, share, share), (18, share, share)]


def test_samples_weigh_in_place_of_steps_and_must_on_all() -> None:
    def work(comm: Communicator) -> list[float]:
        arena = Arena({"x": np.zeros(1)}, comm, grad=False)
        arena.flat[...] = comm.rank
        averager = ProportionalAverager(1, comm, clock=Clock())
        averager.record_samples(3 if comm.rank else 1)
        averager.average_parameters(arena)
        return arena.flat.tolist()

    assert run_threads(2, work) == [[0.75], [0.75]]


def test_a_failed_round_leaves_all_as_it_was() -> None:
    def work(comm: Communicator) -> tuple[int, object]:
        averager = ProportionalAverager(3, comm, clock=Clock())
        arena = Arena({"x": np.zeros(2 + comm.rank)}, solo(), grad=False)
        for _ in range(2):
            averager.average_parameters(arena)
        before = averager.state_dict()
        with pytest.raises(ValueError, match="elements|sizes|same"):
            averager.average_parameters(arena)
        assert averager.state_dict() == before
        return averager.step, averager.state_dict()["samples"]

    assert run_threads(2, work) == [(2, [None])] * 2


def test_what_cannot_be_is_an_error() -> None:
    averager = ProportionalAverager(3, solo())
    with pytest.raises(ValueError, match="does not work with ProportionalAverager"):
        averager.rule.allow_uneven(True)
    for each in averager, deepcopy(averager):
        with pytest.raises(ValueError, match="must have 'share'"):
            each.load_state_dict({"step": 1})
    with pytest.raises(ValueError, match="period must be at least 1, got 0"):
        ProportionalAverager(0, solo())


def test_an_outer_optimizer_sees_the_learning_rates_of_all_steps() -> None:
    """With equal speeds the rounds are those of every(3), also if the rate falls within them."""

    def work(comm: Communicator, proportional: bool) -> list[float]:
        rates = iter([0.4, 0.2, 0.1, 0.1, 0.05, 0.02])
        slowmo = outer.SlowMo(lambda: next(rates), beta=0.5)
        averager = (
            ProportionalAverager(3, comm, outer=slowmo, clock=Clock())
            if proportional
            else ModelAverager(every(3), comm, outer=slowmo)
        )
        arena = Arena({"x": np.zeros(1)}, comm, grad=False)
        averager.begin(arena)
        for _ in range(6):
            arena.flat[...] += 1 + comm.rank
            averager.average_parameters(arena)
        return arena.flat.tolist()

    assert run_threads(2, work, True) == run_threads(2, work, False)


def test_it_follows_only_a_fixed_period() -> None:
    averager = ProportionalAverager(3, solo())
    averager.schedule = every(5)
    assert averager.period == 5
    for schedule in (post_local(5), every(5, warmup_steps=2), AdaComm(5)):
        with pytest.raises(ValueError, match=r"must be every\(period\), got"):
            averager.schedule = schedule
    assert averager.schedule == every(5)


def test_slowmo_uses_the_mean_rate_of_all_steps_of_workers_with_different_speeds() -> None:
    """Worker 1 takes half as many steps. After 4 equal steps, its share is 2:

    first round: rates 8, 4, 2, 1 on both workers, so gamma is 15 / 4
    second round: 8, 4, 2, 1 and 8, 4, so gamma is 27 / 6
    """

    def work(comm: Communicator) -> list[float]:
        rates = iter([8.0, 4.0, 2.0, 1.0] * 2)
        slowmo = outer.SlowMo(lambda: next(rates), beta=0.5)
        seen, clock = [], Clock()
        averager = ProportionalAverager(4, comm, outer=slowmo, clock=clock)
        arena = Arena({"x": np.zeros(1)}, comm, grad=False)
        averager.begin(arena)
        while averager.step < 8:
            clock.now += 1 + comm.rank
            if averager.average_parameters(arena):
                seen.append(slowmo._gamma)
        return seen

    assert run_threads(2, work) == [[15 / 4, 27 / 6]] * 2
