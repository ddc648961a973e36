"""The states of a training, and what a switch between settings for gradients does."""

from functools import reduce

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.tuning.states import TRANSITIONS, Event, State
from support.pages import ROOT

pytestmark = pytest.mark.main


def after(events):
    steps = map(Event, events.split(", "))
    return reduce(lambda state, event: TRANSITIONS[state][event], steps, State.SYNCHRONOUS).value


@pytest.mark.parametrize(
    ("events", "state"),
    [
        ("begin, gradients", "synchronous"),
        ("local steps", "going local"),
        ("local steps, begin, continue", "local"),
        ("local steps, begin, local steps", "going local"),
        ("local steps, begin, all NaN, all NaN", "paused"),
        ("local steps, all NaN, local steps, begin", "local"),
        ("local steps, begin, gradients, begin", "synchronous"),
        ("harm", "fallen back"),
        ("local steps, begin, harm, gradients, begin, all NaN, gradients", "fallen back"),
    ],
)
def test_events_lead_to_a_state(events, state):
    assert after(events) == state


@pytest.mark.parametrize(
    "events", ["continue", "local steps, continue", "harm, local steps", "all NaN, begin"]
)
def test_the_last_event_cannot_happen(events):
    with pytest.raises(KeyError):
        after(events)


def test_the_manual_has_the_table():
    page = (ROOT / "docs/architecture.md").read_text()
    assert f"| state | {' | '.join(event.value for event in Event)} |" in page
    for state, row in TRANSITIONS.items():
        cells = (f" {row[event].value} " if event in row else " " for event in Event)
        assert f"| {state.value} |{'|'.join(cells)}|" in page


def train(comm, settings, steps, resumes_after=None):
    """Returns the bytes of weights and moments, and the collectives of each step."""

    def start(values):
        params = Arena({"w": np.zeros((8, 8), np.float32)}, comm)
        params.flat[:] = values
        return params, AutoSGD(optim.AdamW(params, lr=0.1), settings=settings)

    params, training = start(0)
    calls = {}
    for step in range(1, steps + 1):
        params.grad.flat[:] = params.flat - np.random.default_rng([comm.rank, step]).normal(size=64)
        before = comm.traffic.calls
        training.step()
        calls[step] = comm.traffic.calls - before
        if step == resumes_after:
            state = training.state_dict()
            params, training = start(params.flat)
            training.load_state_dict(state)
    moments = training.optim.state["w"]
    arrays = params.flat, moments["exp_avg"], moments["exp_avg_sq"]
    return b"".join(array.tobytes() for array in arrays), calls, training.averager.rounds


LOCAL = {"period": 2, "bits": 4, "outer_momentum": 0.5, "beta2_root": 2}
THERE_AND_BACK = {2: LOCAL, 7: {"equalizes": True}, 10: {"bits": 8}}


@pytest.mark.parametrize("hosts", ["2+1", "1+1+1"])
def test_back_with_gradients_workers_stay_equal_without_rounds(hosts):
    early, late = (run_threads(3, train, THERE_AND_BACK, steps, hosts=hosts) for steps in (8, 80))
    assert len({state for state, *_ in early}) == len({state for state, *_ in late}) == 1
    assert early[0][2] == late[0][2]


@pytest.mark.parametrize("step", [2, 7, 10])
def test_a_state_from_the_step_of_a_switch_resumes_to_the_bit(step):
    unbroken = run_threads(2, train, THERE_AND_BACK, 12, hosts="1+1")
    resumed = run_threads(2, train, THERE_AND_BACK, 12, step, hosts="1+1")
    assert [state for state, *_ in resumed] == [state for state, *_ in unbroken]


@pytest.mark.parametrize("settings", [{10: {"bits": 8}}, THERE_AND_BACK])
def test_a_switch_between_settings_for_gradients_has_no_collective(settings):
    (_, calls, _), _ = run_threads(2, train, settings, 12, hosts="1+1")
    assert (calls[10], calls[11]) == (calls[9], calls[12])
