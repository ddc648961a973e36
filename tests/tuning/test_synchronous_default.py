"""``AutoSGD`` takes local steps only if they are allowed, and its 2-bit gradients converge."""

import re
from copy import deepcopy

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads
from localsgd.simulate import simulate

pytestmark = pytest.mark.main

SHAPE = 64, 64
STEP_S = 1.0


def begin(comm, lr=0.01, **options):
    params = Arena({"w": np.zeros(SHAPE, np.float32)}, comm)
    return params, AutoSGD(optim.SGD(params, lr=lr), **options)


def train(params, training, steps):
    """Returns the weights after each step."""
    path = []
    for _ in range(steps):
        random = np.random.default_rng([training.comm.rank, training.steps])
        params.grad["w"] += params["w"] - 1 + random.normal(size=SHAPE)
        training.step()
        path.append(params["w"].copy())
    return np.array(path)


def on_link(ratio, work, hosts="1+1"):
    """An exact average takes ``ratio`` steps, between hosts and also within one."""
    link = f"{32 * np.prod(SHAPE) / (ratio * STEP_S):.0f}bit/s,0.1ms"
    network = f"host={link}; wan={link}"
    return simulate(work, workers=2, hosts=hosts, network=network, step_time_s=STEP_S).results


def path_and_setting(comm, **options):
    params, training = begin(comm, **options)
    return train(params, training, 40), training.setting


def test_by_default_workers_keep_one_model_and_the_log_says_what_local_steps_would_gain(caplog):
    """2 bits take 1 + 32 / 14.6 steps at 95 %, and local steps 1 at 88 %."""
    (first, setting), (second, _) = on_link(32, path_and_setting)
    assert (setting.period, setting.bits) == (None, 2) and np.array_equal(first, second)
    (gain,) = re.findall(r"reach its loss ([\d.]+) times as fast.*synchronous=False", caplog.text)
    assert float(gain) == pytest.approx(3.2 / 0.95 * 0.88, rel=0.1)


@pytest.mark.parametrize(("ratio", "options"), [(1, {}), (32, {"synchronous": False})])
def test_nothing_is_suggested_on_a_faster_link_or_with_the_option(ratio, options, caplog):
    (_, setting), _ = on_link(ratio, lambda comm: path_and_setting(comm, **options))
    assert (setting.period is not None) == bool(options)
    assert "times as fast" not in caplog.text


def test_settings_with_a_period_are_a_choice_of_local_steps():
    (first, setting), (second, _) = run_threads(
        2, lambda comm: path_and_setting(comm, settings={0: {"period": 8}}), hosts="1+1"
    )
    assert setting.period == 8 and not np.array_equal(first[0], second[0])


def test_one_host_takes_no_local_steps_even_with_the_option():
    (first, setting), (second, _) = on_link(
        32, lambda comm: path_and_setting(comm, synchronous=False), hosts="2"
    )
    assert setting.period is None and np.array_equal(first, second)


@pytest.mark.parametrize("synchronous", [None, False])
def test_a_state_from_local_steps_resumes_with_and_without_the_option(synchronous, caplog):
    def save(comm):
        params, training = begin(comm, synchronous=False)
        train(params, training, 43)
        return deepcopy((params["w"], training.state_dict()))

    def resume(comm):
        params, training = begin(comm, synchronous=synchronous)
        params["w"][:] = saved[comm.rank][0]
        training.load_state_dict(saved[comm.rank][1])
        return train(params, training, 12), training.setting, training.steps

    saved = on_link(32, save)
    (first, setting, steps), (second, *_) = on_link(32, resume)
    mean = (saved[0][0] + saved[1][0]) / 2
    # One step changes a weight by about 0.01, and the saved ones are near 0.3.
    assert steps == 55 and np.abs(first[0] - mean).mean() < 0.03
    stays_local = synchronous is False
    assert (setting.period is not None) == stays_local
    assert np.array_equal(first, second) != stays_local
    assert ("merge their models after step 44" in caplog.text) != stays_local


@pytest.mark.parametrize(
    ("noise", "options", "bits"),
    [(0, {}, 4), (3, {}, 2), (0, {"settings": {0: {"bits": 2}}}, 2)],
    ids=["whole batches", "minibatches", "given settings"],
)
def test_hosts_whose_gradients_always_differ_alike_get_4_bits(noise, options, bits, monkeypatch):
    monkeypatch.setenv("LOCALSGD_SLOW_LINK", "1")
    targets = np.random.default_rng(0).normal(size=(2, *SHAPE))

    def work(comm):
        params, training = begin(comm, lr=0.1, **options)
        random = np.random.default_rng(1 + comm.rank)
        for _ in range(20):
            params.grad["w"] += params["w"] - targets[comm.rank] + noise * random.normal(size=SHAPE)
            training.step()
        return training.setting.bits

    assert run_threads(2, work, hosts="1+1") == [bits, bits]
