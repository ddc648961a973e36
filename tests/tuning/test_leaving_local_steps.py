"""Local steps end only if gradients repay the switches: the real tuner on the simulated clock.

A ratio is the time of an exact average, in steps before any drift.
"""

from copy import deepcopy

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim
from localsgd.simulate import Link, simulate
from support.invented_jobs import Job, alike

STEP_S = 0.48
MAIN = [pytest.mark.main, pytest.mark.ci]
CI = [pytest.mark.long, pytest.mark.ci]
LONG = [pytest.mark.long]

# From the share of the job that is done to the share of the slowdown that applies.
DRIFTS = {
    "early": lambda done: done >= 0.15,
    "late": lambda done: done >= 0.6,
    "and back": lambda done: (done >= 0.2) & (done < 0.6),
    "ramp": lambda done: np.minimum(1, 2 * done),
    "waves": lambda done: (1 - np.cos(10 * done)) / 2,
    "faster": lambda done: done < 0.4,
}


def exits(run):
    """The steps after which local steps have ended."""
    periods = [setting.period for setting in run.settings]
    return [step for step in run.switches if periods[step - 1] and not periods[step]]


@pytest.mark.parametrize(
    ("drift", "ratio", "steps", "hosts", "slow_hosts"),
    [
        pytest.param("early", 4, 128, 2, 2, marks=MAIN),
        pytest.param("waves", 4, 128, 2, 2, marks=CI),
        pytest.param("late", 4, 128, 2, 1, marks=CI),
        pytest.param("and back", 5, 200, 2, 2, marks=LONG),
        pytest.param("ramp", 4, 400, 2, 1, marks=LONG),
        pytest.param("faster", 7, 200, 2, 2, marks=LONG),
        pytest.param("late", 4, 1200, 2, 2, marks=LONG),
        pytest.param("waves", 8, 1200, 2, 1, marks=LONG),
        pytest.param("early", 9, 250, 3, 1, marks=LONG),
        pytest.param("early", 10, 250, 4, 4, marks=LONG),
    ],
)
def test_steps_that_drift_by_60_percent_stay_local(drift, ratio, steps, hosts, slow_hosts):
    seconds = np.full((hosts, steps), STEP_S)
    seconds[-slow_hosts:] *= 1 + 0.6 * DRIFTS[drift](np.arange(steps) / steps)
    run = Job(seconds, ratio * STEP_S).run()
    assert run.settings[12].period and not exits(run)


@pytest.mark.parametrize(
    ("ratio", "speedup", "fast_from", "steps"),
    [
        pytest.param(4, 100, 10, 140, marks=MAIN),
        pytest.param(4, 100, 300, 420, marks=LONG),
        pytest.param(12, 10, 10, 280, marks=LONG),
        pytest.param(40, 1000, 20, 900, marks=LONG),
    ],
)
def test_a_link_that_becomes_fast_ends_local_steps(ratio, speedup, fast_from, steps):
    def slowdown(step, setting):
        return 1 / speedup if step >= fast_from else 1

    run = Job(np.full((2, steps), STEP_S), ratio * STEP_S, slowdown).run()
    (step,) = exits(run)
    assert step > fast_from and run.kind != "local"


@pytest.mark.long
def test_a_small_gain_ends_local_steps_once_the_job_is_old_enough_to_repay_the_switches():
    """With steps of 4 s, local steps cost 4 / 0.7 and 2 bits 4.82 / 0.95, or 11 % less.

    The probe finds 8 s for an exact average, so that saves four of them in 290 s.
    """
    run = Job(alike([1] * 20 + [4] * 150, hosts=4), 6).run()
    (step,) = exits(run)
    assert run.ends_s[step] > 290 and run.kind == 2


def train(first, last, states=None, step_s=1.0):
    """The settings and states of both ranks. From step 10 on, an average takes 5.5 s, not 9."""
    link = Link("wan", 32 * 128**2 / 9, 2e-4)

    def work(comm):
        params = Arena({"w": np.zeros((128, 128), np.float32)}, comm)
        training = AutoSGD(optim.Adam(params, lr=1e-3), synchronous=False)
        if states is not None:
            training.load_state_dict(states[comm.rank])
        for step in range(first, last):
            if step >= 10:
                vars(link)["bandwidth_bit_s"] = 32 * 128**2 / 5.5
            params.grad.flat[:] = comm.rank
            training.step()
        return training.averager.rule.plan.past, deepcopy(training.state_dict())

    job = simulate(work, workers=2, network=[link], step_time_s=step_s)
    return zip(*job.results, strict=True)


def first_exit(past):
    return min(step for step, setting in past.items() if setting.equalizes)


@pytest.mark.long
@pytest.mark.ci
@pytest.mark.parametrize("has_elapsed_time", [True, False])
def test_a_resumed_job_waits_as_long_for_its_gradients_as_an_uninterrupted_one(has_elapsed_time):
    """At best they cost 1 / 0.95 instead of 1 / 0.88, which saves 4 · 5.5 s in 299 s."""
    (whole, _), _ = train(0, 360)
    assert first_exit(whole) > 299
    # The probe has found the faster link by now.
    _, states = train(0, 240)
    if not has_elapsed_time:
        for state in states:
            clock = state["averager"]["reviews"]["clock"]
            del clock["elapsed_s"], clock["elapsed_steps"]
    (resumed, of_second_rank), _ = train(240, 360, states)
    assert resumed == of_second_rank
    # Reviews come once in a period, and a resumed job counts them from its first step.
    assert first_exit(resumed) == pytest.approx(first_exit(whole), abs=8)


@pytest.mark.main
@pytest.mark.ci
def test_the_time_that_a_job_has_run_includes_the_time_before_it_was_resumed():
    _, states = train(0, 24)
    before = states[0]["averager"]["reviews"]["clock"]
    _, states = train(24, 48, states, step_s=1.3)
    after, of_second_rank = (state["averager"]["reviews"]["clock"] for state in states)
    steps = after["elapsed_steps"] - before["elapsed_steps"]
    assert after == of_second_rank and steps > 0
    assert before["elapsed_s"] == pytest.approx(before["elapsed_steps"], abs=3)
    assert after["elapsed_s"] == pytest.approx(before["elapsed_s"] + 1.3 * steps, abs=0.5)
