"""The arithmetic behind the figures of ``make bench-race``."""

from dataclasses import replace

import numpy as np

from benchmarks.race.entries import BY_HAND, DDP, ON, POST_LOCAL, POWER_SGD, SLOW
from benchmarks.race.runs import Entry
from benchmarks.race.search import COLLECTIVE, Simulator, Trial, climb, tuned, waiting
from benchmarks.race.standings import Standing, extended


def test_a_short_run_is_continued_with_its_beginning_and_its_end_counted_once():
    """Step 4 ends after 10 s, later steps take 0.5 s each, and closing takes 3 s."""
    found = extended([4, 12, 12], [10.0, 14.0, 17.0], to=[50, 100, 100])
    assert found.tolist() == [33.0, 58.0, 61.0]


def test_the_time_to_a_loss_is_that_of_its_first_crossing():
    seconds, losses = np.array([10.0, 20, 30, 40]), np.array([4.0, 3.0, 3.5, 2.5])
    standing = Standing(Entry("DDP"), seconds, seconds, losses, [2.5], [40])
    assert [standing.seconds_to(loss) for loss in (5, 3.25, 2.75, 2)] == [10, 17.5, 37.5, np.inf]


def test_a_round_costs_its_bytes_less_its_delay_and_a_collective_for_each_fragment():
    """Exact gradients take 320 steps, so a round in 2 bits and their scales takes 22.5."""
    streaming = Entry(BY_HAND, {"period": 10, "bits": 2, "fragments": 2, "delay": 5})
    assert waiting(streaming, 320) == (22.5 - 2 * 5 + 2 * COLLECTIVE) / 10
    assert waiting(Entry(DDP), 320) == 320 + COLLECTIVE


def test_the_search_walks_to_the_best_neighbor_and_repeats_no_trial():
    def trial(entry, _=None):
        return Trial(entry, abs(entry.options["period"] - 8) + abs(entry.lr - 1))

    knobs = [[{"period": it} for it in (2, 4, 8, 16, 32)], [{"lr": it} for it in (1, 2, 3, 4)]]
    tried = [trial(Entry(POST_LOCAL, {"period": 2}, lr=3))]
    best = climb(tried, knobs, trial, lambda it: it.loss).entry
    assert (best.options, best.lr) == ({"period": 8}, 1)
    assert len({it.entry.settings for it in tried}) == len(tried) < 12


def test_the_race_has_the_settings_that_the_search_finds_in_its_saved_trials():
    def numbers(entry):
        defaults = {"fragments": 1, "delay": 0, "alpha": 0}
        return replace(entry, options={**defaults, **entry.options})

    for (method, link), (found, _) in tuned(Simulator()).items():
        if method != POWER_SGD or link == SLOW:
            assert numbers(found) in map(numbers, ON[link])
