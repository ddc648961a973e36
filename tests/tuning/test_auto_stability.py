"""The rule keeps a stable training stable.

On a quadratic, SGD with momentum is linear, and so is Adam while its second moment is constant. The
workers' mean and their differences then each follow a matrix per period, which must not expand.
"""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest

from localsgd import Arena, AutoSGD, optim, run_threads, solo
from localsgd.tuning import Costs, Setting, Trainee
from localsgd.tuning.averager import AutoAverager
from localsgd.tuning.forecast import best_local, choose
from localsgd.tuning.hyperparameters import keeping_speed, shortest_period, with_numbers
from localsgd.tuning.inner_optimizer import trainee_of

pytestmark = [pytest.mark.main, pytest.mark.ci]

# Curvatures, as shares of the highest that the program's optimizer bears.
SHARES = np.concatenate([np.geomspace(1e-6, 0.02, 400), np.linspace(0.02, 0.7, 700)])


def momentum_of(setting, trainee, own):
    limit = setting.beta1 or setting.sgd_momentum
    if limit is None or trainee.has_fixed_momentum:
        return own
    return min(own, max(limit, own ** (setting.beta_power or np.inf)))


def responses(curvature, momentum, steps):
    """Where weights are after 0, 1, … steps, if they begin at rest at 1, and at 0 with speed 1."""
    place = np.array([np.ones_like(curvature), np.zeros_like(curvature)])
    speed = place[::-1]
    for _ in range(steps):
        speed = momentum * speed - curvature * place
        place = place + speed
    return place, speed


def unstable_shares(setting, trainee, own):
    """Those of ``SHARES`` at which the mean or the differences grow, for a program's momentum."""
    momentum = momentum_of(setting, trainee, own)
    noise = 1 if trainee.inner in ("sgd", "other") else trainee.workers**0.5
    curvature = SHARES * 2 * (1 + own) / (1 - own) * setting.lr_factor / noise * (1 - momentum)
    place, speed = responses(curvature, momentum, setting.period)
    late_place, late_speed = responses(curvature, momentum, setting.period - setting.delay)
    trace = place[0] + speed[1]
    determinant = momentum**setting.period
    # A round adds u to the weights after its delay. With it, they follow z² - trace z + determinant
    # = u (first z + second).
    first = late_place[0]
    second = place[1] * late_speed[0] - speed[1] * late_place[0]
    applied = 1 - setting.mixing
    # For differences, u is -applied; the tests are Jury's.
    linear, constant = applied * first - trace, determinant + applied * second
    is_stable = (np.abs(constant) < 1) & (np.abs(linear) < 1 + constant)
    # For the mean, u is m (1 - 1 / z), with any momentum m of the ramp.
    for outer in applied * setting.outer_momentum * np.array([0.5, 1]):
        a, b, c = -trace - outer * first, determinant + outer * (first - second), outer * second
        is_stable &= (np.abs(a + c) < 1 + b) & (np.abs(b - a * c) < 1 - c * c)
    return SHARES[~is_stable]


def all_settings(trainee, longest):
    first = with_numbers(Setting(8, delay=1), trainee)
    for delay in range(longest // 4 + 1):
        for period in range(max(4 * delay, shortest_period(trainee, delay)), longest + 1):
            setting = with_numbers(Setting(period, delay=delay), trainee)
            yield from {setting, keeping_speed(setting, first, trainee)}


def test_the_analysis_finds_what_is_known_to_diverge():
    """Plain averaging with a delay, and SGD's setting of version 0.4.0."""
    released = Setting(8, delay=2, outer_momentum=0.495, lr_factor=0.505, sgd_momentum=0.5)
    found = [unstable_shares(it, Trainee("sgd"), 0.9)[0] for it in (released.plain, released)]
    assert found == pytest.approx([0.26, 0.30], abs=0.01)


@pytest.mark.parametrize(
    ("inner", "options"),
    [
        ("adam", {}),
        ("adam", {"has_safeguards": True}),
        ("adam", {"value_bytes": 2}),
        ("adam", {"has_mixed_groups": True}),
        ("sgd", {}),
        ("sgd", {"has_safeguards": True}),
        ("sgd", {"value_bytes": 2}),
        ("sgd", {"has_fixed_momentum": True}),
        ("optax", {}),
        ("muon", {}),
        ("other", {}),
    ],
    ids=str,
)
@pytest.mark.parametrize("longest", [12, pytest.param(40, marks=pytest.mark.long)])
def test_every_setting_bears_70_percent_of_the_programs_curvature(inner, options, longest):
    # The rule takes every momentum between 0.5 and 0.9 for 0.9.
    momenta = [(0.0, 0.0), (0.5, 0.5), (0.9, 0.6), (0.9, 0.8), (0.9, 0.9)]
    for workers, (assumed, own) in product((2, 3, 4, 8, 64), momenta):
        trainee = Trainee(inner, workers=workers, momentum=assumed, **options)
        for setting in all_settings(trainee, longest):
            assert not unstable_shares(setting, trainee, own).size, (trainee, own, str(setting))


@pytest.mark.parametrize("momentum", [0.95, 0.99])
def test_a_higher_momentum_gets_longer_periods_that_are_as_stable(momentum):
    for inner, workers, link_steps in product(("adam", "sgd"), (2, 4), (2, 30, 100, 400)):
        trainee = Trainee(inner, workers=workers, hosts=workers, momentum=momentum)
        setting = best_local(Costs(1, link_steps, 0.1, 0.1), trainee, 0.1)
        assert momentum**setting.period <= 0.9**8
        assert not unstable_shares(setting, trainee, momentum).size, (trainee, str(setting))


@pytest.mark.parametrize(("momentum", "is_local"), [(0.99, True), (0.999, False)])
def test_a_momentum_that_no_useful_period_outlasts_gets_no_local_steps(momentum, is_local):
    setting = choose(Costs(1, 100, 0.1, 0.1), Trainee("sgd", momentum=momentum), 0.1)
    assert (setting.period is not None) == is_local


def test_the_rule_reads_the_momentum_of_the_optimizer():
    def momentum(kind, **options):
        params = Arena({"w": np.zeros((2, 2))}, solo())
        return trainee_of([kind(params, 0.1, **options)]).momentum

    assert [momentum(optim.SGD, momentum=it) for it in (0, 0.8, 0.99)] == [0, 0.9, 0.99]
    assert momentum(optim.Adam, betas=(0.95, 0.999)) == 0.95
    assert [momentum(it) for it in (optim.RMSprop, optim.Muon, optim.Lion)] == [0, 0.9, 0.9]


def test_ranks_with_different_momenta_choose_for_the_highest(monkeypatch):
    monkeypatch.setenv("LOCALSGD_SLOW_LINK", "1")

    def work(comm):
        trainee = Trainee(momentum=[0.9, 0.99][comm.rank])
        return AutoAverager(comm, trainee, synchronous=False).rule.plan.setting.period

    assert run_threads(2, work, hosts="1+1") == [84, 84]


@pytest.mark.parametrize("workers", [2, 4])
def test_the_library_converges_on_all_these_curvatures_where_plain_averaging_does_not(workers):
    """Each value is a quadratic. The first gradients differ between the workers."""
    curvatures = SHARES[400::3] * 2 * (1 + 0.9)

    def work(comm, setting):
        params = Arena({"w": np.ones(len(curvatures))}, comm)
        training = AutoSGD(optim.SGD(params, 1.0, momentum=0.9), settings={0: setting.options()})
        for step in range(400):
            params.grad["w"][:] = curvatures * params["w"] + comm.rank * (step == 0)
            training.step()
        return np.abs(params["w"]).max()

    setting = with_numbers(Setting(8, delay=2), Trainee("sgd", workers=workers))
    assert max(run_threads(workers, work, setting)) < 1
    assert max(run_threads(workers, work, Setting(8, delay=2))) > 1e6
