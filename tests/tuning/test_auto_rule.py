"""What ``AutoSGD`` does for a number of workers and a kind of optimizer, and its direct rounds."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from copy import deepcopy
from dataclasses import replace
from itertools import count

import numpy as np
import pytest
from ml_dtypes import bfloat16

import localsgd
from localsgd import Arena, AutoSGD, Checkpoints, Guard, MismatchError, every, optim, run_threads
from localsgd.simulate import simulate
from localsgd.tuning import Costs, Setting, Trainee, choose, with_momentum
from localsgd.tuning.hyperparameters import caution, with_full_rate, with_numbers
from localsgd.tuning.inner_optimizer import kind_of
from support.chosen import chosen
from support.losing import Lost, die_before

pytestmark = [pytest.mark.main, pytest.mark.ci]

DIRECT = {"period": 2, "bits": 1, "direct": True, "outer_momentum": 0.4, "outer_ramp": 3}
IN_TORCH = Trainee("adam", workers=2, hosts=2, has_safeguards=True)


def gradient(rank, step, size):
    return np.random.default_rng([rank, step]).normal(size=size).astype(np.float32)


def train(params, training, until):
    while training.steps < until:
        params.grad.flat[:] = gradient(training.comm.rank, training.steps, params.flat.size)
        training.step()
    return params.flat.copy()


@pytest.mark.parametrize(
    ("inner", "workers", "momentum", "lr_factor", "others"),
    [
        ("adam", 4, 0.75, 0.63, {"beta1": 0.5, "beta_power": 3.17, "beta2_root": 4}),
        ("muon", 64, 0.875, 0.25, {"beta2_root": 64}),
        ("optax", 4, 0.5, 0.63, {}),
        ("sgd", 25, 0.857, 0.143, {"sgd_momentum": 0.5, "beta_power": 6.99}),
    ],
)
def test_the_numbers_follow_from_workers_and_optimizer(inner, workers, momentum, lr_factor, others):
    wanted = {"period": 64, "outer_momentum": momentum, "outer_ramp": 4, "lr_factor": lr_factor}
    wanted |= others | {"cautious": True, "compensated": True}
    if "beta2_root" in others:
        wanted |= {"moment_period": 512, "decay_factor": workers**-0.5}
    wanted |= {"lr_recovery": 0.3} if inner in ("adam", "sgd") else {}
    assert with_momentum(Setting(64), inner, workers=workers).options() == wanted


@pytest.mark.parametrize("momentum", [{"momentum": 0.94}, {"has_fixed_momentum": True}])
def test_adam_keeps_a_scaled_rate_if_outer_momentum_cannot_make_up_for_the_lowest(momentum):
    """2^(-1/3) / (1 + 2 · 2 / 14) is 0.618, as in 0.7.0."""
    setting = with_numbers(Setting(14, 2, delay=2), replace(IN_TORCH, **momentum))
    assert setting.lr_factor == 0.618


@pytest.mark.parametrize(("period", "delay"), [(8, 0), (8, 1), (8, 2), (15, 3)])
def test_adam_on_two_workers_gets_the_same_numbers_at_any_delay(period, delay):
    """1 - 1 / (2 √2) is 0.646, 2^¼ · 0.354 is 0.421, and √2 / 0.421 is 3.36."""
    rounds = Setting(period, delay=delay)
    assert with_numbers(rounds, IN_TORCH) == replace(
        rounds,
        outer_momentum=0.646,
        outer_ramp=4,
        lr_factor=0.421,
        beta1=0.5,
        beta_power=3.36,
        beta2_root=2,
        decay_factor=0.707,
        moment_period=128,
        compensated=True,
    )


@pytest.mark.parametrize(
    ("period", "changes", "factor"),
    [(16, {}, 0.635), (8, {"workers": 3}, 0.462), (8, {"momentum": 0.0}, 0.529)],
    ids=["a long period", "three workers", "RMSprop"],
)
def test_other_jobs_get_a_higher_rate_that_recovers(period, changes, factor):
    """It is workers^(-1/3) / (1 + 2 · delay / period)."""
    setting = with_numbers(Setting(period, delay=2), replace(IN_TORCH, **changes))
    assert (setting.lr_factor, setting.lr_recovery) == (factor, 0.3)


@pytest.mark.parametrize(
    "changes",
    [
        {"has_safeguards": False},
        {"untested": "AdamP"},
        {"has_mixed_groups": True},
        {"value_bytes": 2},
        {"momentum": 0.0},
        {"inner": "muon"},
        {"inner": "optax"},
        {"inner": "other"},
    ],
    ids=str,
)
def test_these_jobs_on_two_workers_keep_their_optimizer_at_a_delay_of_1(changes):
    setting = with_numbers(Setting(8, delay=1), replace(IN_TORCH, **changes))
    assert (setting.lr_factor, setting.beta1, setting.beta2_root) == (1, None, 1)


def test_sgd_with_safeguards_gets_the_same_rate_at_any_delay():
    """1 / (1.4 √2) is 0.505."""
    sgd = replace(IN_TORCH, inner="sgd")
    settings = [with_numbers(Setting(8, delay=delay), sgd) for delay in (1, 2, 3)]
    assert [setting.lr_factor for setting in settings] == [0.505] * 3
    assert with_full_rate(settings[0], sgd).lr_factor == 1
    assert with_numbers(Setting(8, delay=1), replace(sgd, has_safeguards=False)).lr_factor == 1


def test_a_program_that_writes_its_weights_gets_its_whole_optimizer_back_at_a_delay_of_1():
    setting = with_full_rate(with_numbers(Setting(8, delay=1), IN_TORCH), IN_TORCH)
    assert (setting.period, setting.lr_factor, setting.beta1, setting.beta2_root) == (8, 1, None, 1)


def test_in_numpy_two_workers_keep_their_rate_at_a_delay_of_1():
    def work(comm):
        params, training = two_matrices(comm, None)
        train(params, training, 24)
        return training.setting

    setting = simulate(work, workers=2, network="wan=6kbit/s,1ms", step_time_s=1).results[0]
    assert (setting.period, setting.delay, setting.lr_factor) == (8, 1, 1)


def test_a_setting_to_pass_for_two_workers_with_frequent_rounds_keeps_the_optimizer():
    """A momentum of 0.9 falls by e^0.843 in a period, and 0.24 · 0.843 is 0.202."""
    outer = {"outer_momentum": 0.202, "outer_ramp": 4, "moment_period": 128}
    found = with_momentum(Setting(8), "adam", workers=2)
    assert found.options() == {"period": 8, **outer, "cautious": True}


def test_workers_apply_a_part_of_a_late_round_only_if_momentum_outlasts_the_period():
    """0.45 · (0.9^-4 - 1) is 0.24."""

    def mixing(period, momentum):
        return with_momentum(Setting(period, delay=2), "other", momentum=momentum).mixing

    assert [mixing(8, 0.9), mixing(8, 0.5), mixing(24, 0.9)] == [0.76, 0, 0]


@pytest.mark.parametrize(("own", "lower"), [(0.9, 0.81), (0.6, 0.5), (0.3, 0.3)])
@pytest.mark.parametrize("inner", ["sgd", "adam"])
def test_beta_power_limits_how_far_a_momentum_falls(inner, own, lower):
    def trained(momentum, rate, settings):
        params = Arena({"w": np.ones(5)}, localsgd.solo())
        if inner == "sgd":
            made = optim.SGD(params, rate / (1 - own) * (1 - momentum), momentum=momentum)
        else:
            made = optim.Adam(params, rate, betas=(momentum, 0.999))
        return train(params, AutoSGD(made, settings=settings), 4)

    setting = {"period": 9, "beta1": 0.5, "sgd_momentum": 0.5, "beta_power": 2}
    np.testing.assert_allclose(trained(own, 0.1, {0: setting}), trained(lower, 0.1, {}), rtol=1e-12)


@pytest.mark.parametrize("compensated", [True, False])
def test_after_a_restart_the_rate_falls_as_the_outer_momentum_returns(compensated):
    """The momentum is 0, 1/2, 2/3 and then 3/4, and the factor is what it leaves of 1."""
    setting = {"period": 2, "outer_momentum": 0.75, "outer_ramp": 1, "lr_factor": 0.25}
    params, lengths = Arena({"w": np.zeros(1)}, localsgd.solo()), []
    settings = {0: {**setting, "compensated": compensated}}
    training = AutoSGD(optim.SGD(params, 1.0), settings=settings)
    for step in range(12):
        if step == 2:
            training.restart()
        if step == 5:
            saved = training.state_dict()
            training = AutoSGD(optim.SGD(params, 1.0), settings=settings)
            training.load_state_dict(saved)
        before, params.grad.flat[:] = params["w"].item(), 1
        training.step()
        lengths.append(before - params["w"].item())
    wanted = [1 / 4, 1, 1 / 2, 1 / 3, 1 / 4, 1 / 4] if compensated else [1 / 4] * 6
    # The second step of each period ends with a round.
    assert lengths[::2] == pytest.approx(wanted)


@pytest.mark.parametrize("rounds", [{}, {"bits": 8}, {"bits": 8, "direct": True}], ids=str)
def test_mixing_leaves_out_a_share_of_the_differences_and_of_the_extrapolation(rounds):
    """A flush directly after the arrival takes back only what was applied."""
    setting = {"period": 4, "delay": 1, "mixing": 0.75, "outer_momentum": 0.8, **rounds}

    def work(comm):
        params = Arena({"w": np.zeros(512, np.float32)}, comm)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**setting, "short_flush": True}})
        seen = []
        for step in range(1, 10):
            params.grad.flat[:] = -2 * comm.rank if step <= 4 else 0
            training.step()
            seen.append(params.flat[0])
        training.flush()
        return seen[3], seen[4], seen[8], params.flat[0]

    # The mean moves by 4, then by 0.2 of that, and then by 0.2 of that again.
    last = 4.96 if not rounds else 4.8
    wanted = [(0, 4.8 - 3, 4.96 - 2.25, last), (8, 4.8 + 3, 4.96 + 2.25, last)]
    np.testing.assert_allclose(run_threads(2, work, hosts="1+1"), wanted, atol=0.02)


def test_rounds_of_sgd_leave_weights_without_a_gradient_where_they_are():
    """A BatchNorm with frozen statistics may multiply them by hundreds."""

    def work(comm):
        params = Arena({"w": np.zeros(512, np.float32)}, comm)
        setting = chosen(2, "sgd", link_steps=50)
        training = AutoSGD(optim.SGD(params, 0.1, momentum=0.9), settings={0: setting})
        for step in range(20):
            params.grad["w"][1:] = gradient(comm.rank, step, 511)
            training.step()
        return params["w"][0]

    assert run_threads(2, work, hosts="1+1") == [0, 0]


def test_mixing_needs_a_delay():
    with pytest.raises(ValueError, match="mixing must have a delay"):
        Setting(8, mixing=0.5)


def test_two_bits_and_a_longer_period_are_preferred_to_one_bit_unless_that_is_long():
    def rounds_of(exact_s):
        found = choose(Costs(1, exact_s, compressed_s=0.1), Trainee(workers=2, hosts=2), 0.1)
        return found.bits, found.period

    assert [rounds_of(it) for it in (200, 800)] == [(2, 16), (1, 32)]


def test_sgd_gets_less_momentum_and_follows_a_falling_rate_less_also_after_resuming():
    """The factor 1/4 doubles if the rate falls to a quarter, and stops at 1; 0.5 for 0.9 adds 5."""
    setting = {"period": 8, "lr_factor": 0.25, "lr_recovery": 0.5, "sgd_momentum": 0.5}
    params, saved, moves = Arena({"w": np.zeros(1)}, localsgd.solo()), None, []
    for rate in (2.0, 4.0, 1.0, 0.01):
        inner = optim.SGD(params, 1.0, momentum=0.9)
        training, before = AutoSGD(inner, settings={0: setting}), params["w"].item()
        if saved is not None:
            training.load_state_dict(saved)
        inner.param_groups[0]["lr"], params.grad.flat[:] = rate, 1
        training.step()
        moves.append(before - params["w"].item())
        assert (inner.param_groups[0]["lr"], inner.param_groups[0]["momentum"]) == (rate, 0.9)
        saved = training.state_dict()
    rates, buffers = np.array([0.5, 1, 0.5, 0.01]), np.array([1, 1.5, 1.75, 1.875])
    assert moves == pytest.approx(5 * rates * buffers)


def test_optimizers_that_outer_momentum_may_harm_are_left_alone():
    def kind(*makers):
        names = [f"w{index}" for index in range(len(makers))]
        params = Arena({name: np.zeros((2, 2)) for name in names}, localsgd.solo())
        return kind_of([it(params.subset([n]), 0.1) for it, n in zip(makers, names, strict=True)])

    assert [kind(it) for it in (optim.AdamW, optim.RMSprop, optim.SGD)] == ["adam", "adam", "sgd"]
    assert kind(optim.Muon, optim.AdamW) == "muon"
    assert kind(optim.Lion) == kind(optim.SGD, optim.AdamW) == "other"
    assert kind(lambda params, lr: optim.Adam(params, lr, betas=(0.5, 0.999))) == "other"
    assert with_momentum(Setting(8, 2), "other", workers=16) == Setting(8, 2)


def test_two_players_do_not_circle_with_the_setting_for_adam():
    """A generator's mean g and a linear critic's weight w, which settle at g = 1 and w = 0."""
    setting = {**chosen(4, link_steps=10), "outer_momentum": 0.75, "cautious": True}

    def work(comm, setting):
        params, errors = Arena({"g": np.zeros(8), "w": np.zeros(8)}, comm), []
        inner = optim.Adam(params, 0.01, betas=(0.5, 0.999))
        training, random = AutoSGD(inner, settings={0: setting}), np.random.default_rng(comm.rank)
        for _ in range(400):
            params.grad["g"] -= params["w"]
            params.grad["w"] += params["g"] - random.normal(1, 0.5, 8) + 0.6 * params["w"]
            training.step()
            errors.append(np.abs(params["g"] - 1).mean())
        return np.mean(errors[300:])

    found, with_force = (
        run_threads(2, work, it, hosts="1+1")[0] for it in (setting, {**setting, "cautious": False})
    )
    assert found < 0.25 and with_force > 1


def test_up_to_three_hosts_exchange_one_bit_directly():
    def rounds_of(hosts):
        costs = Costs(step_s=1, exact_s=3200, compressed_s=1)
        found = choose(costs, Trainee(workers=hosts, hosts=hosts), 0.1)
        return found.bits, found.direct, found.period

    # The link is busy all the time, with 1.125 bits to every other host or 2.25 in 32.
    assert [rounds_of(it) for it in (2, 3, 4)] == [(1, True, 112), (1, True, 168), (2, False, 224)]


@pytest.mark.parametrize(("dtype", "numbers"), [(np.float32, (0.42, 0.75)), (bfloat16, (1, 0.405))])
def test_parameters_of_16_bits_keep_the_rate_and_get_less_momentum(dtype, numbers, monkeypatch):
    """0.42 / (1 - 0.75) = 1 / (1 - 0.405)"""
    monkeypatch.setenv("LOCALSGD_SLOW_LINK", "1")

    def work(comm):
        return AutoSGD(
            optim.AdamW(Arena({"w": np.zeros(4, dtype)}, comm), 0.1), synchronous=False
        ).setting

    setting = run_threads(4, work, hosts="1+1+1+1")[0]
    applied_momentum = round((1 - setting.mixing) * setting.outer_momentum, 3)
    assert (setting.period, setting.lr_factor, applied_momentum) == (8, *numbers)


def test_it_counts_the_workers_of_a_host_as_one():
    def work(comm):
        params = Arena({"w": np.zeros(10_000, np.float32)}, comm)
        training = AutoSGD(optim.AdamW(params, 0.1), synchronous=False)
        train(params, training, 3)
        return training.setting.beta2_root, training.setting.direct

    network = "host=10GB/s,1us; wan=1kbit/s,1ms"
    assert (
        simulate(work, workers=6, hosts="3+3", network=network, step_time_s=1).results
        == [(2, True)] * 6
    )


def test_it_warns_only_of_many_workers_with_rare_rounds():
    assert "fewer than 8,192 steps" in caution(Setting(128), 16)
    assert caution(Setting(8), 16) is caution(Setting(512), 2) is caution(Setting(), 64) is None


@pytest.mark.parametrize(("inner", "decay"), [(optim.AdamW, 0.05), (optim.Adam, 0.1)])
def test_a_step_has_the_root_of_beta2_and_less_decoupled_decay(inner, decay):
    start, setting = {"w": np.ones(5)}, {"period": 9, "beta2_root": 2, "decay_factor": 0.5}
    params, alone = (Arena(start, localsgd.solo()) for _ in range(2))
    training = AutoSGD(
        inner(params, 0.1, betas=(0.9, 0.81), weight_decay=0.1), settings={0: setting}
    )
    wanted = AutoSGD(inner(alone, 0.1, betas=(0.9, 0.9), weight_decay=decay), settings={})
    np.testing.assert_allclose(train(params, training, 4), train(alone, wanted, 4), rtol=1e-12)
    (group,) = training.param_groups
    assert (group["betas"], group["weight_decay"]) == ((0.9, 0.81), 0.1)


@pytest.mark.parametrize("hosts", [[[0], [1]], [[0, 1], [2], [3]]], ids=["1+1", "2+1+1"])
def test_in_direct_rounds_hosts_send_signs_and_keep_the_rest(hosts):
    size, workers = 60, sum(map(len, hosts))
    # Each part that a rank holds has its own scale.
    part = size // len(hosts) // len(hosts[0])

    def work(comm):
        params = Arena({"w": np.zeros(size, np.float32)}, comm)
        return train(params, AutoSGD(optim.SGD(params, 1.0), settings={0: DIRECT}), 6)

    found = run_threads(workers, work, hosts=hosts)
    own, anchor, velocity = np.zeros((len(hosts), size)), 0, 0
    for number, momentum in enumerate([1 / 4, 0.4, 0.4]):
        for step in (2 * number, 2 * number + 1):
            own -= [np.mean([gradient(it, step, size) for it in ranks], 0) for ranks in hosts]
        change = (own - anchor).reshape(len(hosts), -1, part)
        sent = (np.sign(change) * np.abs(change).mean(2, keepdims=True)).reshape(own.shape)
        mean = np.average(sent, 0, weights=[len(ranks) for ranks in hosts])
        velocity = momentum * velocity + mean
        own += mean + momentum * velocity - sent
        anchor = anchor + mean + momentum * velocity
    wanted = np.repeat(own, [len(ranks) for ranks in hosts], 0)
    np.testing.assert_allclose(found, wanted, atol=1e-5)


def test_direct_rounds_resume_to_the_bit_and_end_in_equal_workers_with_few_bytes():
    size = 8192
    first = {**DIRECT, "period": 4, "fragments": 2, "delay": 1, "moment_period": 4}
    settings = {0: {**first, "short_flush": True}, 9: {**DIRECT, "short_flush": True}}

    def start(comm):
        params = Arena({name: np.zeros((64, 64), np.float32) for name in "ab"}, comm)
        return params, AutoSGD(optim.AdamW(params, 0.01), settings=settings)

    def work(comm):
        params, training = start(comm)
        values, state = train(params, training, 6), deepcopy(training.state_dict())
        sent = comm.traffic.sent
        before = train(params, training, 14)
        training.flush()
        after, sent = params.flat.copy(), comm.traffic.sent - sent
        params, training = start(comm)
        params.flat[:] = values
        training.load_state_dict(state)
        np.testing.assert_array_equal(train(params, training, 14), before)
        return before, after, sent

    before, after, sent = zip(*run_threads(2, work, hosts="1+1"), strict=True)
    np.testing.assert_array_equal(*after)
    assert np.std(after[0] - np.mean(before, 0)) < 0.6 * np.std(before[0] - np.mean(before, 0))
    # Four rounds in 1 bit, and a switch in 2 and a flush in 4.
    assert max(sent) < size * 14 / 8


def two_matrices(comm, settings, **options):
    params = Arena({name: np.zeros((32, 32), np.float32) for name in "ab"}, comm)
    return params, AutoSGD(
        optim.AdamW(params, 0.01), settings=settings, synchronous=False, **options
    )


def test_a_flush_right_after_a_direct_round_takes_the_extrapolation_back():
    def work(comm):
        params = Arena({"w": np.zeros(60, np.float32)}, comm)
        training = AutoSGD(optim.SGD(params, 1.0), settings={0: {**DIRECT, "short_flush": True}})
        for _ in range(2):
            params.grad.flat[:] = np.repeat([1, 2, 4], 20)
            training.step()
        ahead = params.flat[::20].tolist()
        training.flush()
        return ahead, params.flat[::20].tolist()

    assert run_threads(4, work, hosts="1+2+1") == [([-2.5, -5, -10], [-2, -4, -8])] * 4


@pytest.mark.parametrize("spoils", [False, True])
def test_a_guard_verifies_the_anchors_of_direct_rounds(spoils):
    def work(comm):
        params, training = two_matrices(comm, {0: DIRECT}, guard=Guard(verify=every(1)))
        train(params, training, 3)
        if spoils and comm.rank == 2:
            training.averager.rule.arrays.streams[0].group.kept["outer"].arrays[0]["anchor"] += 1
        with pytest.raises(MismatchError, match="anchor") if spoils else nullcontext():
            train(params, training, 4)

    run_threads(3, work, hosts="2+1")


@pytest.mark.filterwarnings("ignore:the checkpoint was saved by 3 ranks")
@pytest.mark.parametrize("hosts", ["1+1", "2"])
def test_other_hosts_continue_direct_rounds_from_a_checkpoint(hosts, tmp_path):
    def work(comm):
        params, training = two_matrices(comm, {0: {**DIRECT, "fragments": 2, "delay": 1}})
        parts = {"params": params, "training": training}
        with Checkpoints(tmp_path, parts, comm, when=every(100)) as saves:
            saves.load()
            if training.steps:
                return params.flat.copy(), train(params, training, 9)
            values = train(params, training, 5)
            saves.save(5)
            return values

    saved = np.mean(run_threads(3, work, hosts="1+1+1"), 0)
    for loaded, later in run_threads(2, work, hosts=hosts):
        np.testing.assert_allclose(loaded, saved, atol=1e-7)
        assert 0 < np.abs(later - saved).max() < 0.2


@pytest.mark.long
@pytest.mark.parametrize("delay", [0, 1])
def test_a_host_may_be_lost_in_every_collective_of_a_direct_round(delay):
    """The guard shows that the others keep equal anchors."""
    settings, outlived = {0: {**DIRECT, "delay": delay, "moment_period": 2}}, []

    def work(comm, number):
        options = {"fault_tolerant": True, "guard": Guard(verify=every(1))}
        params, training = two_matrices(comm, settings, **options)
        train(params, training, 3)
        if comm.rank == 1:
            die_before(comm, number)
            with suppress(Lost):
                train(params, training, 5)
                outlived.append(number)
            raise KeyError
        return train(params, training, 9)

    for number in count():
        first, second = run_threads(3, work, number, hosts="1+1+1", fault_tolerant=True)
        assert np.abs(first - second).max() < 0.1, number
        if outlived:
            break
    assert number > 2


def test_a_worker_learns_how_large_the_gradients_are_that_only_others_have():
    def work(comm):
        params = Arena({"w": np.zeros((32, 32)), "b": np.zeros(32)}, comm)
        inner = optim.Adam(params, 0.1, betas=(0.9, 0.5))
        training = AutoSGD(inner, settings={0: {"period": 1, "moment_period": 1}})
        params.grad["w"][comm.rank] = params.grad["b"][comm.rank] = 4
        training.step()
        return inner.state["w"]["exp_avg_sq"][:3, 0], inner.state["b"]["exp_avg_sq"][:3]

    matrix, vector = run_threads(2, work, hosts="1+1")[0]
    # Its own is 4² / 2, and the mean half of that; 8 bits round by up to a ninth.
    np.testing.assert_allclose(matrix, [8, 4, 0], rtol=0.12)
    np.testing.assert_array_equal(vector, [8, 0, 0])


@pytest.mark.parametrize(("inner", "factor"), [("adam", 0.42), ("muon", 0.63)])
def test_a_delay_lowers_only_the_rate_of_adam(inner, factor):
    """4^(-1/3) = 0.63, and a delay of a quarter of the period divides it by 1.5."""
    assert with_momentum(Setting(32, delay=8), inner, workers=4).lr_factor == factor


@pytest.mark.parametrize(
    ("inner", "untested", "bits"),
    [("other", "", 2), ("adam", "FusedAdam", 2), ("other", "Adan", 8)],
)
def test_an_unknown_optimizer_gets_gradients_of_at_least_8_bits(inner, untested, bits):
    costs = Costs(step_s=1, exact_s=20, compressed_s=5)
    trainee = Trainee(inner, workers=2, hosts=2, synchronous=True, untested=untested)
    assert choose(costs, trainee, 0.1) == Setting(bits=bits)
