"""The arithmetic behind the figures of ``make bench-race``."""

import numpy as np

from benchmarks.race.runs import Entry
from benchmarks.race.standings import Standing, extended


def test_a_short_run_is_continued_with_its_beginning_and_its_end_counted_once():
    """Step 4 ends after 10 s, later steps take 0.5 s each, and closing takes 3 s."""
    found = extended([4, 12, 12], [10.0, 14.0, 17.0], to=[50, 100, 100])
    assert found.tolist() == [33.0, 58.0, 61.0]


def test_the_time_to_a_loss_is_that_of_its_first_crossing():
    seconds, losses = np.array([10.0, 20, 30, 40]), np.array([4.0, 3.0, 3.5, 2.5])
    standing = Standing(Entry("DDP"), seconds, seconds, losses, [2.5])
    assert [standing.seconds_to(loss) for loss in (5, 3.25, 2.75, 2)] == [10, 17.5, 37.5, np.inf]
