"""What a review decides, from plain numbers."""

from dataclasses import replace
from itertools import product

import pytest

from localsgd.auto import Costs, Setting, Trainee, choose
from localsgd.auto.stages import Findings, Stage, alternatives, decide

pytestmark = [pytest.mark.main, pytest.mark.ci]

TRAINEE = Trainee(workers=4, hosts=4, largest=0.25)
EXACT = Setting()


def found(exact_s, step_s=1.0, **others):
    return Findings(Costs(step_s, exact_s, compressed_s=0.01), TRAINEE, 0.1, **others)


def best_for(exact_s):
    return choose(found(exact_s).costs, TRAINEE, 0.1)


# Its rounds take about 70 steps.
SLOW = best_for(1000)


@pytest.mark.parametrize(
    ("findings", "stage", "setting"),
    [
        (found(0.01), Stage.SETTLED, EXACT),
        (found(0.01, are_unlike=True), Stage.CHECKING, EXACT),
        (found(0.3), Stage.CHECKING, Setting(bits=8)),
        (found(1000), Stage.CHECKING, SLOW),
    ],
)
def test_a_first_choice_is_checked_unless_it_changes_nothing(findings, stage, setting):
    assert decide(Stage.MEASURING, EXACT, findings) == (stage, setting)


def test_a_good_guess_is_checked_once_more_and_then_settled():
    assert decide(Stage.FIRST_GUESS, SLOW, found(950)) == (Stage.CHECKING, SLOW)
    assert decide(Stage.CHECKING, SLOW, found(950)) == (Stage.SETTLED, SLOW)


@pytest.mark.parametrize("stage", [Stage.FIRST_GUESS, Stage.CHECKING])
@pytest.mark.parametrize("factor", [0.5, 1.5])
def test_an_early_setting_that_is_off_is_corrected_at_once_and_for_good(stage, factor):
    after, setting = decide(stage, SLOW, found(1000 * factor))
    assert after is Stage.SETTLED
    assert setting.period == pytest.approx(factor * SLOW.period, rel=0.15)


def test_it_is_checked_again_while_a_sampler_shortens_the_steps():
    findings = found(1000, step_s=1.2, is_balancing=True, is_rebalanced=True)
    after, setting = decide(Stage.CHECKING, SLOW, findings)
    assert after is Stage.CHECKING and setting != SLOW


def test_a_settled_setting_bears_a_factor_of_almost_two():
    for exact_s in (600, 1800):
        assert decide(Stage.SETTLED, SLOW, found(exact_s)) == (Stage.SETTLED, SLOW)


def test_beyond_that_it_changes_only_if_the_doubt_lasts():
    assert decide(Stage.SETTLED, SLOW, found(0.01)) == (Stage.DOUBTING, SLOW)
    assert decide(Stage.DOUBTING, SLOW, found(0.01, doubt_s=9)) == (Stage.DOUBTING, SLOW)
    assert decide(Stage.DOUBTING, SLOW, found(1000, doubt_s=11)) == (Stage.SETTLED, SLOW)
    assert decide(Stage.DOUBTING, SLOW, found(0.01, doubt_s=11)) == (Stage.SETTLED, EXACT)


def test_one_review_with_a_long_pause_does_not_end_local_steps():
    assert decide(Stage.CHECKING, SLOW, found(1000, step_s=2000)) == (Stage.DOUBTING, SLOW)


def test_late_rounds_change_it_at_once_unless_they_are_in_time_again():
    _, setting = decide(Stage.SETTLED, SLOW, found(1500, is_late=True))
    assert setting.period > 1.4 * SLOW.period
    assert decide(Stage.SETTLED, SLOW, found(900, is_late=True)) == (Stage.SETTLED, SLOW)


def test_a_correction_keeps_the_fragments_unless_others_are_much_better():
    """With 8 equal fragments a period has 64 steps, with 4 it has 68, and with one about 260."""
    findings = replace(found(1000), trainee=replace(TRAINEE, largest=0))
    assert choose(findings.costs, findings.trainee, 0.1).fragments == 8
    for fragments, kept in ((4, 4), (1, 8)):
        current = choose(found(3000).costs, findings.trainee, 0.1, fragments=[fragments])
        assert decide(Stage.CHECKING, current, findings)[1].fragments == kept


def test_on_a_steady_link_any_first_setting_is_corrected_at_most_once():
    links = [0.01, 0.2, 0.5, 3, 30, 300, 3000]
    for guessed_s, real_s, first in product(links, links, (Stage.FIRST_GUESS, Stage.CHECKING)):
        stage, settings = first, [best_for(guessed_s)]
        for noise in (1, 1.1, 0.9, 1.05, 1):
            findings = found(real_s, step_s=noise, doubt_s=60)
            stage, setting = decide(stage, settings[-1], findings)
            settings += [setting] * (setting != settings[-1])
        assert len(settings) <= 2 and stage is Stage.SETTLED, (guessed_s, real_s)


def test_without_memory_it_tries_more_fragments_then_no_delay_and_then_gradients():
    *local, fewest, last = alternatives(SLOW, found(1000))
    assert (fewest, last) == (Setting(bits=2), Setting(bits=8))
    shapes = [(it.fragments, it.delay > 0) for it in local]
    assert shapes == [(4, True), (8, True), (16, True), (32, True), (4, False), (32, False)]
    assert not any(found(1000).waits_too_long(it) for it in alternatives(SLOW, found(1000)))
    assert alternatives(replace(EXACT, bits=8), found(0.3)) == [Setting(bits=8)]
