"""A setting that ``continues`` keeps the anchor and the outer momentum, and sends nothing."""

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.simulate import simulate

pytestmark = [pytest.mark.main, pytest.mark.ci]

FIRST = {"period": 2, "bits": 8, "outer_momentum": 0.5}


def start(comm, **options):
    params = Arena({name: np.zeros(512, np.float32) for name in "ab"}, comm)
    return params, AutoSGD(optim.SGD(params, lr=0.5), synchronous=False, **options)


def train(params, training, until):
    """Rank r moves by r in each step, so the mean of two moves by 0.5."""
    while training.steps < until:
        params.grad.flat[:] = -2 * training.comm.rank
        training.step()


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize(
    "change", [{"period": 4}, {"period": 4, "bits": 4}, {"period": 3, "delay": 1}]
)
def test_the_outer_momentum_outlasts_a_change_of_period_bits_or_delay(change, direct):
    """The rounds after steps 2 and 4 leave the anchor at 1.5 + 1.75, with a momentum of 1.5."""
    first = {**FIRST, "direct": direct}
    later = {**first, **change, "continues": True}

    def work(comm):
        params, training = start(comm, settings={0: first, 5: later})
        train(params, training, 4)
        before = comm.traffic.sent
        train(params, training, 5)
        sent = comm.traffic.sent - before
        train(params, training, 9)
        return sent, params.flat.copy()

    for rank, (sent, values) in enumerate(run_threads(2, work, hosts="1+1")):
        delay = change.get("delay", 0)
        moved = 0.5 * (5 - delay)
        momentum = 0.5 * 1.5 + moved
        assert sent == 0
        np.testing.assert_allclose(values, 3.25 + moved + 0.5 * momentum + delay * rank, rtol=0.01)


@pytest.mark.parametrize("hosts", ["1+1", "2+1", "1+1+1+1"])
@pytest.mark.parametrize("direct", [False, True])
def test_a_run_resumes_to_the_bit_at_any_step_around_such_changes(hosts, direct):
    first = {**FIRST, "period": 4, "fragments": 2, "delay": 1, "direct": direct}
    changes = {0: {}, 6: {"bits": 2, "delay": 3}, 11: {"delay": 0, "outer_momentum": 0.25}}
    settings = {step: {**first, **it, "continues": True} for step, it in changes.items()}

    def work(comm):
        params, training = start(comm, settings=settings)
        saved = {}
        for step in (5, 6, 9, 11, 16):
            train(params, training, step)
            saved[step] = params.flat.copy(), training.state_dict()
        wanted = saved.pop(16)[0]
        for values, state in saved.values():
            params, training = start(comm, settings=settings)
            params.flat[:] = values
            training.load_state_dict(state)
            train(params, training, 16)
            np.testing.assert_array_equal(params.flat, wanted)

    run_threads(sum(map(int, hosts.split("+"))), work, hosts=hosts)


def test_other_fragments_start_from_the_mean_as_without_the_option():
    def work(comm, continues):
        later = {**FIRST, "fragments": 2, "continues": continues}
        params, training = start(comm, settings={0: FIRST, 5: later})
        train(params, training, 9)
        return params.flat.tolist()

    assert run_threads(2, work, True, hosts="1+1") == run_threads(2, work, False, hosts="1+1")


def test_the_chooser_corrects_a_guess_in_this_way_and_its_line_repeats_the_run():
    """The first step takes twice as long as the others."""

    def work(comm, settings=None):
        params, training = start(comm, settings=settings)
        train(params, training, 100)
        past = training.averager.rule.plan.past
        return {step: it.options() for step, it in past.items()}, params.flat.tolist()

    slow = {(rank, 1): 1.0 for rank in (0, 1)}
    link = {"network": "wan=50bit/s,1ms", "stragglers": slow}
    found = simulate(work, workers=2, step_time_s=1.0, **link).results
    guess, correction = found[0][0].values()
    assert correction["continues"] and correction["period"] > guess["period"]
    assert run_threads(2, work, found[0][0], hosts="1+1") == found
