"""Flushes of ``AutoSGD``: what they send, and that their times do not matter for the loss."""

from __future__ import annotations

from copy import deepcopy
from functools import cache

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from localsgd import Arena, AutoSGD, NotFiniteError, lr, optim, run_threads
from support.chosen import chosen

pytestmark = [pytest.mark.main, pytest.mark.ci]

STEPS, SIZE = 96, 2048
CURVATURE = np.geomspace(0.1, 1, SIZE, dtype=np.float32)
BEST = np.random.default_rng(0).standard_normal(SIZE, np.float32)
RATES = {"constant": None, "falling": lr.from_function(lambda step: 1 - step / STEPS)}


def start(comm, settings, **options):
    params = Arena({name: np.zeros((16, SIZE // 64), np.float32) for name in "abcd"}, comm)
    return params, AutoSGD(optim.AdamW(params, 0.05, weight_decay=0), settings=settings, **options)


def train(params, training, until, flushes=(), seed=0):
    """A quadratic loss with noisy gradients."""
    while training.steps < until:
        random = np.random.default_rng([seed, training.comm.rank, training.steps])
        params.grad.flat[:] = CURVATURE * (params.flat - BEST) + random.normal(0, 0.5, SIZE)
        training.step()
        if training.steps in flushes:
            training.flush()
    return params.flat.copy()


@cache
def final_loss(hosts, links, rate, flushes=frozenset(), seed=0):
    """``links`` has pairs of a step, and the steps that an exact average takes from then on."""

    def work(comm):
        given = {step: chosen(hosts, link_steps=link) for step, link in links}
        return train(*start(comm, given, rate=RATES[rate]), STEPS, {*flushes, STEPS}, seed)

    first, *others = run_threads(hosts, work, hosts=[1] * hosts)
    assert all(np.array_equal(first, other) for other in others)
    return float(np.mean(CURVATURE * (first - BEST) ** 2))


def every_so_many(steps):
    return frozenset(range(steps, STEPS, steps))


LINKS = st.sampled_from([0.1, 10, 100, 400])
SWITCHES = st.dictionaries(st.integers(1, STEPS - 1), LINKS, max_size=2)
FLUSHES = st.integers(1, 24).map(every_so_many) | st.frozensets(st.integers(1, STEPS), max_size=24)


@pytest.mark.long
@settings(max_examples=8, derandomize=True, database=None)
@given(st.sampled_from([2, 4]), LINKS, SWITCHES, st.sampled_from([*RATES]), FLUSHES)
@example(2, 100, {}, "falling", every_so_many(1))
@example(2, 10, {}, "constant", every_so_many(8))
@example(4, 100, {}, "constant", every_so_many(2))
@example(4, 10, {}, "falling", every_so_many(8))
def test_whenever_a_program_flushes_and_switches_the_loss_is_that_of_one_flush(
    hosts, link, switches, rate, flushes
):
    links = ((0, link), *sorted(switches.items()))
    # The loss is a mean of 2,048 squares, so seeds differ by about 5 %; this allows twice that.
    assert final_loss(hosts, links, rate, flushes) < 1.1 * final_loss(hosts, links, rate)


@pytest.mark.parametrize("hosts", ["1+1", "2+1+1+1"])
def test_a_checkpoint_after_a_flush_resumes_bit_for_bit(hosts):
    given = {0: chosen(hosts.count("+") + 1)}
    stop = 2 * given[0]["period"]

    def work(comm):
        params, training = start(comm, given)
        values = train(params, training, stop, {stop - 1, stop})
        state = deepcopy(training.state_dict())
        wanted = train(params, training, stop + 4, {stop + 2})
        params, training = start(comm, given)
        params.flat[:] = values
        training.load_state_dict(state)
        np.testing.assert_array_equal(train(params, training, stop + 4, {stop + 2}), wanted)

    run_threads(sum(map(int, hosts.split("+"))), work, hosts=hosts)


@pytest.mark.parametrize(
    ("setting", "flushes"),
    [({}, ()), ({"bits": 8}, ()), ({"period": 4}, ()), ({"period": 3}, [8]), (chosen(2), [8])],
    ids=["synchronous", "8 bits", "after a round", "after a flush", "after a short flush"],
)
def test_a_flush_of_equal_workers_sends_no_parameters(setting, flushes):
    def work(comm):
        params, training = start(comm, {0: setting})
        before, sent = train(params, training, 8, flushes), comm.traffic.sent
        training.flush()
        np.testing.assert_array_equal(params.flat, before)
        return comm.traffic.sent - sent

    # Less than one bit per value.
    assert max(run_threads(2, work, hosts="1+1")) < SIZE / 8


def test_a_flush_after_synchronous_steps_averages_workers_that_differ_and_finds_nan():
    def work(comm):
        params, training = start(comm, {})
        train(params, training, 2)
        params.flat[0] = comm.rank
        training.flush()
        assert params.flat[0] == 0.5
        params.flat[0] = np.nan
        with pytest.raises(NotFiniteError):
            training.flush()

    run_threads(2, work, hosts="1+1")


def test_flushes_do_not_keep_workers_from_sharing_second_moments():
    """They are due after step 3, so with the round after step 4."""

    def work(comm):
        params = Arena({"w": np.zeros((32, 32))}, comm)
        inner = optim.Adam(params, 0.1)
        training = AutoSGD(inner, settings={0: {"period": 4, "moment_period": 3}})
        for step in range(1, 5):
            params.grad["w"][comm.rank] = 4
            training.step()
            if step == 3:
                training.flush()
        return inner.state["w"]["exp_avg_sq"][:2].all()

    assert run_threads(2, work, hosts="1+1") == [True, True]
