"""``AutoSGD`` in numpy: what it chooses on simulated links, and what its settings compute."""

from __future__ import annotations

import logging
from contextlib import suppress
from copy import deepcopy
from itertools import count

import numpy as np
import pytest

import localsgd
from localsgd import Arena, AutoSGD, Buffers, Checkpoints, MismatchError, every, optim, run_threads
from localsgd.simulate import Cluster, Link, Workload, plan, simulate
from localsgd.tuning import Setting
from support.losing import Lost, die_before

pytestmark = [pytest.mark.main, pytest.mark.ci]

SIZES = {"a": 4096, "b": 3072, "c": 2048, "d": 1024}
# Among 4 hosts, each sends 1.5 times the model.
STEP_BITS = 1.5 * 32 * sum(SIZES.values())
LOCAL = {"period": 4, "bits": 2, "fragments": 2, "delay": 2, "outer_momentum": 0.5}
EXACT = {"period": 3, "fragments": 2, "delay": 2}
HISTORY = {2: {"bits": 8}, 4: {**LOCAL, "lr_factor": 0.5, "beta1": 0.5}, 11: {"period": 2}, 16: {}}


def gradient(params, rank, step):
    noise = np.random.default_rng([rank, step]).normal(size=params.flat.size)
    return (params.flat - 1 + noise).astype(np.float32)


def start(comm, inner=optim.AdamW, synchronous=False, **options):
    params = Arena({name: np.zeros(size, np.float32) for name, size in SIZES.items()}, comm)
    return params, AutoSGD(inner(params, lr=0.01), synchronous=synchronous, **options)


def train(params, training, until, rank=None):
    while training.steps < until:
        rank = training.comm.rank if rank is None else rank
        params.grad.flat[:] = gradient(params, rank, training.steps)
        training.step()


def finished(params, training, until):
    train(params, training, until)
    training.flush()
    return params.flat.copy()


def on_link(wait, work, *, ping=1e-3, **options):
    """Runs 4 workers with steps of 1 s, on a link where exact gradients take ``wait`` seconds."""
    network = f"host=10GB/s,1us; wan={STEP_BITS / wait}bit/s,{ping / 2}s"
    return simulate(work, **{"workers": 4, "step_time_s": 1.0, "network": network, **options})


@pytest.fixture
def messages():
    found = []
    handler = logging.Handler()
    handler.emit = lambda record: found.append(record.getMessage())
    logging.getLogger("localsgd").addHandler(handler)
    yield found
    logging.getLogger("localsgd").removeHandler(handler)


@pytest.mark.parametrize(
    ("wait", "bits", "period"),
    [
        (0.05, None, None),
        (0.3, 8, None),
        # It takes 0.94 steps, in the background.
        pytest.param(10, 2, 8, marks=pytest.mark.long),
        # The largest array is 0.4 of the model, so it needs a delay of 4; a period has four.
        (100, 2, 16),
        # Its values take 15.0 steps, so with its headers it needs a delay of 16.
        pytest.param(400, 2, 64, marks=pytest.mark.long),
    ],
)
def test_it_takes_the_mildest_setting_that_waits_a_tenth_of_the_time(wait, bits, period):
    """A round takes 4/3 · 2.25/32 of ``wait``: 2.25 bits per value, which queue at receivers."""

    def work(comm):
        params, training = start(comm)
        # On these links even the times that workers compare at first take several steps to send.
        train(params, training, 64)
        begin_s, steps = comm.computed(), max(16, 4 * (training.setting.period or 0))
        train(params, training, 64 + steps)
        return training.setting, 1 - steps / (comm.computed() - begin_s)

    found = on_link(wait, work).results
    assert len({setting for setting, _ in found}) == 1
    assert (found[0][0].bits, found[0][0].period) == (bits, period)
    assert max(waiting for _, waiting in found) < 0.1


@pytest.mark.parametrize("workers", [2, 4])
def test_a_first_guess_probes_no_compression_and_needs_no_correction(workers, messages, caplog):
    caplog.set_level(logging.DEBUG, "localsgd")

    def work(comm):
        params = Arena({name: np.zeros(1 << 18, np.float32) for name in "abcd"}, comm)
        training = AutoSGD(optim.AdamW(params, lr=0.01), synchronous=False)
        params.grad.flat[:] = comm.rank + 1
        for _ in range(48):
            training.step()
        return training.averager.rule.plan.past, 48 / comm.computed()

    # Exact gradients take about 100 steps.
    link = {"network": "wan=400kbit/s,1ms", "step_time_s": 1.0}
    past, computing = simulate(work, workers=workers, **link).results[0]
    assert computing > 0.8
    assert [*past] == [0] and past[0].period
    probes = [message.partition(":")[0] for message in messages if message.startswith("probe")]
    assert probes == ["probe of an exact mean"]


@pytest.mark.long
def test_a_larger_share_of_waiting_allows_a_milder_setting():
    def work(comm):
        params, training = start(comm, waiting=0.6)
        train(params, training, 12)
        return training.setting

    assert on_link(1, work).results == [Setting()] * 4


@pytest.mark.long
@pytest.mark.parametrize("wait", [0.05, 0.3, 30])
def test_a_plan_predicts_the_choice(wait):
    """This model has only vectors; ``test_time_to_loss.py`` has gradients in 4 and 2 bits."""

    def work(comm):
        params, training = start(comm)
        train(params, training, 9)
        return training.setting

    link = Link("wan", STEP_BITS / wait, 5e-4)
    planned = plan(Workload(Cluster(4, 1, None, link), sum(SIZES.values()), 1.0, 1000)).automatic
    found = on_link(wait, work).results[0]
    candidate = planned.candidate
    # A plan leaves out that simulated messages queue at their receivers, so its rounds take 3/4.
    assert 3 / 4 * (found.period or 1) <= candidate.period <= (found.period or 1)
    assert candidate.delay == found.delay
    assert candidate.codec is found.codec and planned.utilization >= 0.9


def test_long_steps_that_wait_as_long_again_are_measured_only_once():
    def work(comm):
        params, training = start(comm)
        train(params, training, 2)
        return training.setting.period, training.setting.bits

    assert on_link(1.5, work).results == [(None, 8)] * 4


def test_a_slow_worker_is_not_taken_for_a_slow_link():
    def work(comm):
        params, training = start(comm)
        train(params, training, 12)
        return training.setting

    assert on_link(0.05, work, speeds=[1, 1, 0.1, 1]).results == [Setting()] * 4


@pytest.mark.long
def test_a_long_ping_gives_a_period_that_hides_it():
    def work(comm):
        params, training = start(comm)
        ends_s = []
        for step in (8, 32, 40, 64):
            train(params, training, step)
            ends_s.append(comm.computed())
        return training.setting, np.diff(ends_s)

    setting, (first_s, _, later_s) = on_link(0.05, work, ping=2.8).results[0]
    assert (setting.period, setting.fragments, setting.delay) == (8, 1, 2)
    assert later_s < 24 / 0.9
    # After the first period, workers ask each other whether the program writes to its weights.
    assert first_s < 24 / 0.9 + 2.8


def test_the_logged_line_repeats_the_run_bit_for_bit(messages):
    chosen = on_link(100, lambda comm: finished(*start(comm), 20)).results
    (message,) = messages
    trial, line = message.split(": ", 1)
    assert trial == "trying a round in 2 bits every 16 steps in the background from step 1 on"

    def repeat(comm):
        params = start(comm)[0]
        names = {"AutoSGD": AutoSGD, "optimizer": optim.AdamW(params, lr=0.01)}
        return finished(params, eval(line, names), 20)

    for values in (*chosen, *run_threads(4, repeat, hosts="1+1+1+1")):
        np.testing.assert_array_equal(values, chosen[0])
    assert len(messages) == 1


@pytest.mark.parametrize("stop", [pytest.param(2, marks=pytest.mark.long), 13])
def test_a_resumed_run_keeps_the_choice_also_on_another_link(stop, tmp_path):
    def work(comm, until):
        params, training = start(comm)
        parts = {"params": params, "training": training}
        with Checkpoints(tmp_path, parts, comm, when=every(100)) as saves:
            saves.load()
            train(params, training, until)
            if until == stop:
                saves.save(stop)
        return finished(params, training, until)

    whole = on_link(100, lambda comm: work(comm, 24)).results
    on_link(100, lambda comm: work(comm, stop))
    resumed = run_threads(4, work, 24, hosts="1+1+1+1")
    np.testing.assert_array_equal(resumed, whole)


@pytest.mark.long
@pytest.mark.parametrize("lasts", [True, False])
def test_it_chooses_again_only_if_a_change_lasts(lasts, messages):
    """Steps of 50 s make the link as good as a fast one; the others are a pause for evaluation."""
    end = 90
    slow = range(50, end if lasts else 52)

    def work(comm):
        params, training = start(comm)
        return finished(params, training, end), training.averager.rule.plan.past

    found = on_link(2.9, work, stragglers={(it, step): 49.0 for it in range(4) for step in slow})
    _, *settings = found.results[0][1].values()
    assert [setting.period for setting in settings] == [8, None][: 1 + lasts]
    assert sum(message.startswith("trying") for message in messages) == 1 + lasts
    given = {step: setting.options() for step, setting in found.results[0][1].items()}
    again = run_threads(4, lambda it: finished(*start(it, settings=given), end), hosts="1+1+1+1")
    np.testing.assert_array_equal(again, [values for values, _ in found.results])


@pytest.mark.long
def test_a_choice_from_slow_first_steps_is_soon_corrected_without_an_exact_average():
    def work(comm):
        params, training = start(comm)
        train(params, training, 3)
        first, sent = training.setting, comm.traffic.sent
        train(params, training, 48)
        exact_steps, begin_s = 8 * (comm.traffic.sent - sent) / STEP_BITS, comm.computed()
        train(params, training, 96)
        return first.period, training.setting.period, exact_steps, 48 / (comm.computed() - begin_s)

    cold = {(rank, step): 5.0 for rank in range(4) for step in (1, 2)}
    first, corrected, exact_steps, computing = on_link(100, work, stragglers=cold).results[0]
    # As for this link without slow steps.
    assert (first, corrected) == (8, 16) and computing > 0.9
    # Fewer than five rounds of 2.25 bits in 32, with those that end a setting, and their headers.
    assert exact_steps < 0.4


@pytest.mark.long
def test_it_leaves_synchronous_training_if_steps_become_fast():
    delays = {(rank, step): 49.0 for rank in range(4) for step in range(1, 13)}

    def work(comm):
        params, training = start(comm)
        train(params, training, 12)
        before = training.setting
        train(params, training, 30)
        return before, training.setting.period

    assert on_link(2.9, work, stragglers=delays).results == [(Setting(), 8)] * 4


def test_gradients_in_8_bits_send_a_quarter_and_keep_the_workers_equal():
    def work(comm, settings):
        params, training = start(comm, optim.SGD, settings=settings)
        train(params, training, 3)
        return params.flat.copy(), training.metrics()["localsgd/sent_bytes"]

    exact, small = (run_threads(3, work, it, hosts="2+1") for it in ({}, {0: {"bits": 8}}))
    assert exact[2][1] == 3 * 4 * sum(SIZES.values())
    assert small[2][1] == pytest.approx(exact[2][1] / 4, rel=0.02)
    assert all(np.array_equal(values, small[0][0]) for values, _ in small)
    # Two roundings by at most a ninth of at most 5, in each of 3 steps.
    assert 0 < np.abs(small[0][0] - exact[0][0]).max() < 3 * 0.01 * 2 * 5 / 9


def test_hosts_take_damped_steps_with_their_mean_gradient_and_then_an_outer_step():
    setting = {"period": 3, "outer_momentum": 0.5, "lr_factor": 0.25, "beta1": 0.5}

    def work(comm):
        params, training = start(comm, settings={0: setting})
        train(params, training, 6)
        return params.flat.copy(), training.param_groups[0]

    found = run_threads(3, work, hosts="2+1")
    anchor, momentum = np.zeros(sum(SIZES.values()), np.float32), 0
    hosts = {ranks: Arena({"w": anchor}, localsgd.solo()) for ranks in ((0, 1), (2,))}
    inners = [optim.AdamW(it, lr=0.0025, betas=(0.5, 0.999)) for it in hosts.values()]
    for step in range(6):
        for (ranks, params), inner in zip(hosts.items(), inners, strict=True):
            params.grad.flat[:] = np.mean([gradient(params, rank, step) for rank in ranks], axis=0)
            inner.step()
        if step % 3 == 2:
            delta = anchor - sum(len(ranks) * it.flat for ranks, it in hosts.items()) / 3
            momentum = 0.5 * momentum + delta
            anchor = anchor - delta - 0.5 * momentum
            for params in hosts.values():
                params.flat[:] = anchor
    for values, group in found:
        np.testing.assert_allclose(values, anchor, atol=1e-6)
        assert (group["lr"], group["betas"]) == (0.01, (0.9, 0.999))


@pytest.mark.parametrize("hosts", ["2+1", pytest.param("3", marks=pytest.mark.long)])
def test_a_state_of_any_step_loads_into_a_training_at_any_other(hosts):
    def work(comm):
        (params, training), saved = start(comm, settings=HISTORY), []
        for step in (0, 3, 4, 7, 11, 17):
            train(params, training, step)
            saved.append((params.flat.copy(), deepcopy(training.state_dict())))
        wanted = finished(params, training, 19)
        for index, (values, state) in enumerate(saved):
            if index % 2:
                params, training = start(comm, settings=HISTORY)
            params.flat[:] = values
            training.load_state_dict(state)
            np.testing.assert_array_equal(finished(params, training, 19), wanted)
        return wanted

    found = run_threads(3, work, hosts=hosts)
    np.testing.assert_array_equal(found[1:], found[:-1])


@pytest.mark.long
def test_workers_that_are_synchronous_again_do_not_drift_apart():
    """Their optimizers differ after local steps."""

    def work(comm):
        params, training = start(comm, settings=HISTORY)
        train(params, training, 16 + 63)
        before = params.flat.copy()
        train(params, training, 16 + 64)
        return before, params.flat.copy()

    first, second = run_threads(2, work, hosts="1+1")
    assert not np.array_equal(first[0], second[0])
    np.testing.assert_array_equal(first[1], second[1])


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by")
def test_another_number_of_workers_resumes_with_the_setting_and_the_mean(tmp_path):
    def work(comm, settings):
        params, training = start(comm, settings=settings)
        parts = {"params": params, "training": training}
        with Checkpoints(tmp_path, parts, comm, when=every(100)) as saves:
            saves.load()
            if training.steps:
                return params.flat.copy(), training.setting, finished(params, training, 15)
            train(params, training, 7)
            saves.save(7)
            return params.flat.copy()

    saved = run_threads(3, work, {2: LOCAL}, hosts="1+1+1")
    first, second = run_threads(2, work, None, hosts="1+1")
    np.testing.assert_allclose(first[0], np.mean(saved, axis=0), atol=1e-7)
    assert first[1] == Setting(**LOCAL)
    np.testing.assert_array_equal(first[2], second[2])


@pytest.mark.long
@pytest.mark.parametrize("settings", [{4: EXACT}, {0: EXACT, 4: {"period": 2}}], ids=repr)
def test_a_worker_may_be_lost_in_every_collective_of_a_change(settings):
    def work(comm, number):
        params, training = start(comm, optim.SGD, settings=settings, fault_tolerant=True)
        # With equal gradients, the result does not depend on who is in a mean.
        train(params, training, 3, rank=0)
        if comm.rank == 1:
            die_before(comm, number)
            with suppress(Lost):
                train(params, training, training.steps + 1, rank=0)
                outlived.append(number)
            raise KeyError
        train(params, training, 20, rank=0)
        training.flush()
        return params.flat.copy()

    outlived, first = [], None
    for number in count():
        found = run_threads(3, work, number, hosts="1+1+1", fault_tolerant=True)
        assert len(found) == 2 and np.array_equal(*found), number
        first = found[0] if first is None else first
        np.testing.assert_allclose(found[0], first, atol=1e-6, err_msg=f"collective {number}")
        if outlived:
            break
    assert number > 2


@pytest.mark.long
@pytest.mark.parametrize("lost_s", [12.0, 20.0, 28.0, 40.0, 75.0])
def test_a_worker_may_be_lost_while_the_others_measure(lost_s):
    """The first step probes from 11 to 30 s; reviews follow. Four hosts get no direct rounds."""

    def work(comm):
        params, training = start(comm, fault_tolerant=True)
        return finished(params, training, 60), training.setting, training.comm.size

    found = on_link(100, work, faults={1: lost_s}).results
    assert [(setting.direct, size) for _, setting, size in found] == [(True, 3)] * 3
    assert all(np.array_equal(values, found[0][0]) for values, *_ in found)


def test_workers_that_are_out_of_data_take_part_in_the_choice():
    def work(comm):
        params, training = start(comm)
        with training.uneven():
            train(params, training, [1, 20, 20, 11][comm.rank])
        return params.flat.copy(), training.setting

    found = on_link(100, work).results
    assert all(np.array_equal(values, found[0][0]) for values, _ in found)
    assert {setting.bits for _, setting in found} == {2}


def test_buffers_are_averaged_every_hundred_steps_and_in_a_flush():
    def work(comm):
        buffers, seen = Buffers({"seen": np.zeros(1)}, comm=comm), []
        params = Arena({"w": np.zeros(1)}, comm)
        training = AutoSGD(optim.SGD(params, lr=0.1), buffers=buffers, settings={0: {"period": 8}})
        for _ in range(105):
            buffers["seen"] += comm.rank
            training.step()
            seen.append(buffers["seen"].item())
        training.flush()
        return seen[102:], buffers["seen"].item()

    assert run_threads(2, work, hosts="1+1") == [([0, 52, 52], 52.5), ([103, 52, 53], 52.5)]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"waiting": 10}, "waiting must be less than 1, got 10"),
        ({"period": 8}, "AutoSGD makes this choice itself, got period="),
        ({"wait": 0.1}, "no option 'wait'; did you mean 'waiting'"),
        ({"settings": {"period": 8}}, "every key of settings must be an integer, got 'period'"),
        ({"settings": [8]}, "settings must be a dict by step"),
        ({"settings": {0: {"perod": 8}}}, "a setting must be a dict with keys of"),
        ({"settings": {0: {"bits": 1}}}, "without a period can only have bits=8"),
        ({"settings": {0: {"period": 2, "bits": 3}}}, "bits must be 8, 4, 2, 1 or None, got 3"),
        ({"settings": {0: {"period": 2, "delay": 3}}}, "delay must be at most 2, got 3"),
    ],
)
def test_invalid_arguments_are_refused(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        start(localsgd.solo(), **options)


def test_ranks_with_different_settings_are_refused():
    def work(comm):
        with pytest.raises(MismatchError, match="settings"):
            start(comm, settings=[None, {}][comm.rank])

    run_threads(2, work)


def test_the_state_of_another_method_is_refused_with_the_remedy():
    _, training = start(localsgd.solo())
    state = localsgd.DiLoCo(optim.AdamW(start(localsgd.solo())[0], lr=0.01)).state_dict()
    with pytest.raises(ValueError, match="load it without its 'averager'"):
        training.load_state_dict(state)
    training.load_state_dict({key: state[key] for key in state.keys() - {"averager"}})


@pytest.mark.filterwarnings("ignore:Loaded state dict does not contain a step")
def test_given_settings_apply_again_after_the_step_was_set_back():
    params, training = start(localsgd.solo(), settings={2: {"period": 2}, 5: {"period": 3}})
    train(params, training, 6)
    training.load_state_dict(training.optim.state_dict())
    train(params, training, 3)
    assert training.setting == Setting(period=2)
