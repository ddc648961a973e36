"""The next setting for a table of plain numbers."""

from dataclasses import replace

import pytest

from localsgd.tuning.choice import EXACT, Forecast, hinges_on_host, next_setting
from localsgd.tuning.efficiency import efficiency
from localsgd.tuning.forecast import Costs, Trainee
from localsgd.tuning.hyperparameters import keeping_speed, with_numbers
from localsgd.tuning.setting import Setting
from localsgd.tuning.timing import Lap, Timing, kept_steps, summary
from localsgd.tuning.trials import Choice

pytestmark = [pytest.mark.main, pytest.mark.ci]

TWO = Trainee(workers=2, hosts=2)
FOUR = Trainee(workers=4, hosts=4, largest=0.25)


def forecast(exact_s, trainee=FOUR, **others):
    return Forecast(Costs(1, exact_s, compressed_s=0.001, overlap=2 / 3), trainee, 0.1, **others)


def timed(setting, wait_s=0.0, bare_s=1.0, steps=None):
    laps = [Lap(bare_s + wait_s, bare_s, wait_s)] * (steps or kept_steps(setting))
    return Timing.of([summary(laps, setting)], setting)


def after(setting, expected, **times):
    return next_setting({setting: timed(setting, **times)}, setting, expected)


# Its rounds take about 70 steps.
SLOW = next_setting({}, None, forecast(1000))


@pytest.mark.parametrize(
    ("waits", "kinds"),
    [
        # The backward pass hides the link, so nothing else could be better.
        ({4: 0.01}, [4]),
        ({4: 0.3, 2: 0.05}, [4, 2]),
        # The codec is the limit. 4 bits are better by less than the margin, or by more.
        ({4: 0.1, 2: 0.1}, [4, 2]),
        ({4: 0.1, 2: 0.15}, [4, 2, 4]),
        ({4: 0.4, 2: 0.4, "local": 0}, [4, 2, "local"]),
        # Half of the bytes would save only 0.25.
        ({4: 0.9, "local": 0}, [4, "local"]),
    ],
)
def test_it_tries_only_what_could_win(waits, kinds):
    table, setting, tried = {}, None, []
    while (following := next_setting(table, setting, forecast(4, TWO))) != setting:
        setting = following
        tried.append("local" if setting.period else setting.bits)
        table[setting] = timed(setting, waits[tried[-1]])
    assert tried == kinds


def test_8_bits_are_tried_only_if_4_would_send_no_less():
    trainees = TWO, FOUR, replace(TWO, exact_share=1)
    assert [after(EXACT, forecast(0.3, it), wait_s=0.3).bits for it in trainees] == [4, 4, 8]
    assert after(EXACT, forecast(0.3, TWO), wait_s=0.11) == EXACT


def test_local_steps_end_if_the_clock_prefers_the_gradients_of_a_trial():
    gradients = Setting(bits=2)
    local = next_setting({}, None, forecast(40, TWO))
    table = {gradients: timed(gradients, 0.0), local: timed(local, 0.05)}
    assert next_setting(table, local, forecast(40, TWO)) == gradients
    assert next_setting(table, gradients, forecast(40, TWO)) == gradients


@pytest.mark.parametrize("share", [0.88, 0.92])
def test_after_their_trial_they_need_not_cost_a_tenth_less_than_gradients(share):
    gradients = Setting(bits=2)
    local = next_setting({}, None, forecast(40, TWO))
    pace_s = efficiency(gradients, 2) / efficiency(local, 2) / share
    table = {gradients: timed(gradients, pace_s - 1), local: timed(local)}
    assert next_setting(table, local, forecast(40, TWO)) == local


@pytest.mark.parametrize(
    ("gain", "elapsed_s", "stays"),
    [(0.04, 1e9, True), (0.06, 1e9, False), (0.1, 1500, True), (0.1, 1700, False)],
)
def test_gradients_must_win_by_the_margin_and_repay_four_exact_averages(gain, elapsed_s, stays):
    """These take 160 s."""
    gradients = Setting(bits=2)
    expected = forecast(40, TWO, elapsed_s=elapsed_s)
    local = next_setting({}, None, expected)
    pace_s = (1 - gain) * 1.11 * efficiency(gradients, 2) / efficiency(local, 2)
    table = {gradients: timed(gradients, pace_s - 1), local: timed(local, 0.11)}
    assert bool(next_setting(table, local, expected).period) == stays


def test_the_idle_time_of_a_device_is_hidden_only_as_far_as_exact_gradients_have_shown():
    gradients = Setting(bits=4)
    timing = Timing.of([summary([Lap(1.0, 0.5, 0.0)] * 4, gradients)], gradients)
    expected = replace(forecast(1, TWO), costs=replace(forecast(1).costs, direct_s=1))
    unseen = Choice().as_seen(timing)
    assert unseen.bare_s == 1 and hinges_on_host({gradients: unseen}, gradients, expected)
    # Here local steps win anyway, if there is memory for them.
    assert not hinges_on_host(
        {gradients: replace(unseen, pace_s=9, fastest_s=9)}, gradients, expected
    )
    for bare_s in (0.5, 0.75, 1.0):
        seen = Choice({EXACT: timed(EXACT, 1.0, bare_s)}).as_seen(timing)
        assert seen.bare_s == bare_s and not hinges_on_host({gradients: seen}, gradients, expected)


def test_a_forecast_ends_them_only_on_a_much_faster_link():
    assert after(SLOW, forecast(0.01)).period
    assert after(SLOW, forecast(0.01, is_link_faster=True)) == EXACT


def test_they_return_if_that_forecast_was_wrong():
    gradients = [Setting(bits=bits) for bits in (None, 4, 2)]
    table = {SLOW: timed(SLOW), **{setting: timed(setting, 9.0) for setting in gradients}}
    assert next_setting(table, EXACT, forecast(0.01)) == SLOW


@pytest.mark.parametrize("factor", [0.5, 1, 2])
def test_a_guess_that_is_far_off_is_corrected_before_its_rounds_are_timed(factor):
    setting = after(SLOW, forecast(950 * factor), steps=8)
    assert setting.period == pytest.approx(factor * SLOW.period, rel=0.15)
    assert (setting == SLOW) == (factor == 1)


def test_late_rounds_get_a_longer_period_and_delay_unless_that_has_not_helped():
    """They take twice as long as the probes say."""
    longer = after(SLOW, forecast(1000), wait_s=1.0)
    assert longer.period == pytest.approx(2 * SLOW.period, rel=0.05)
    assert longer.delay == pytest.approx(2 * SLOW.delay, rel=0.05)
    for wait_s in (0.0, 1.0):
        table = {SLOW: timed(SLOW, 1.0), longer: timed(longer, wait_s)}
        assert next_setting(table, longer, forecast(1000)) == longer


def test_adam_on_two_hosts_keeps_its_numbers_when_its_period_grows_to_16_but_no_further():
    expected = forecast(12, replace(TWO, has_safeguards=True))
    first = next_setting({}, None, forecast(16, expected.trainee))
    assert (first.period, first.lr_factor) == (8, 0.421)
    doubled = after(first, expected, wait_s=0.12)
    assert doubled.period == 16
    rounds = {name: getattr(doubled, name) for name in ("period", "bits", "fragments", "delay")}
    assert doubled == replace(first, **rounds)
    again = after(doubled, expected, wait_s=0.12)
    assert again.period == 32 and again.lr_factor > 0.6


def test_a_period_that_shrinks_to_16_keeps_its_higher_rate():
    shorter, longer = (with_numbers(Setting(period, 2, delay=1), TWO) for period in (16, 32))
    assert keeping_speed(shorter, longer, TWO) == shorter == keeping_speed(shorter, None, TWO)


@pytest.mark.parametrize(("fragments", "kept"), [(4, 4), (1, 8)])
def test_a_correction_keeps_the_fragments_unless_others_are_much_better(fragments, kept):
    current = Setting(800, 2, fragments, 200)
    assert after(current, forecast(1000, replace(FOUR, largest=0))).fragments == kept


def test_without_memory_it_tries_more_fragments_then_no_delay_and_then_gradients():
    unfit = []
    while (setting := next_setting({}, None, forecast(1000, unfit={*unfit}))) != EXACT:
        unfit.append(setting)
    shapes = [(it.fragments, it.delay > 0) for it in unfit[:-3]]
    assert shapes == [(4, True), (8, True), (16, True), (32, True), (4, False), (32, False)]
    assert [setting.bits for setting in unfit[-3:]] == [2, 4, 8]


def test_a_timing_has_regular_pauses_but_no_evaluation_and_no_wait_for_other_ranks():
    """In each step another rank needs 3 s instead of 1, and gradients take 0.5 s."""
    ranks = [
        [Lap(3.5, 3, 0.5) if step % 4 == rank else Lap(3.5, 1, 2.5) for step in range(12)]
        for rank in range(4)
    ]
    for laps in ranks:
        laps[5] = Lap(100, 99.5, 0.5)
    timing = Timing.of([summary(laps, EXACT) for laps in ranks], EXACT)
    assert (timing.pace_s, timing.bare_s, timing.wait_s) == (3.5, 1.5, 0.5)


@pytest.mark.parametrize(
    ("is_slow", "wait_s"),
    [
        pytest.param(lambda rank, step: step % 4 == 0, 0.25, id="behind each round"),
        pytest.param(lambda rank, step: step % 4 == rank, 0, id="for the other rank"),
        pytest.param(lambda rank, step: step % 10 == 0, 0, id="to log"),
    ],
)
def test_the_period_grows_if_rounds_delay_the_collectives_of_the_program(is_slow, wait_s):
    rounds = next_setting({}, None, forecast(40, TWO))
    assert rounds.period == 8
    slow = Lap(2.5, 2.5, 0, collectives_s=1.5)
    fast = Lap(1.5, 1.5, 0, collectives_s=0.5)
    ranks = [[slow if is_slow(rank, step) else fast for step in range(32)] for rank in range(2)]
    timing = Timing.of([summary(laps, rounds) for laps in ranks], rounds)
    assert timing.wait_s == wait_s
    assert (next_setting({rounds: timing}, rounds, forecast(40, TWO)).period > 8) == (wait_s > 0)


def test_a_settled_choice_starts_again_only_if_a_large_change_lasts():
    choice = Choice()
    choice.settle(timed(SLOW))
    steps_s = [1.4, 1.4, 1.4, 2, 2, 1, 0.5, 0.5, 0.5]
    changes = [choice.has_changed(SLOW, timed(SLOW, bare_s=it), 6, 0.1) for it in steps_s]
    assert changes == [False] * 8 + [True]


def test_each_restart_that_ends_with_the_same_setting_doubles_the_time_that_a_change_must_last():
    choice = Choice()
    slower = timed(EXACT, bare_s=2)
    lasted = []
    for _ in range(8):
        choice.settle(timed(EXACT), EXACT)
        assert not choice.has_changed(EXACT, timed(EXACT), 1000, 0.1)
        while not choice.has_changed(EXACT, slower, 10, 0.1):
            pass
        lasted.append(choice.changed_s)
        choice.restart()
    assert lasted == [10, 20, 40, 80, 160, 320, 640, 640]
