"""A schedule that foresees its next round agrees with its own ``due``."""

from itertools import count, product

import pytest

from localsgd import aligned, every
from localsgd.core.periodic import Hierarchy
from localsgd.core.schedules import post_local

SCHEDULES = {
    "synchronous": lambda period, start: every(period, synchronous_steps=start),
    "warm-up": lambda period, start: every(period, warmup_steps=start),
    "after": lambda period, start: every(period, after=start),
    "aligned": aligned,
    "post-local": post_local,
    "one level": lambda period, start: Hierarchy(((period, "world"),), start),
    "two levels": lambda period, start: Hierarchy(((7, "world"), (period, "host")), start),
}


@pytest.mark.parametrize("kind", SCHEDULES)
def test_next_due_is_the_first_later_step_that_is_due(kind):
    for period, start in product([1, 2, 3, 5, 8], [0, 1, 2, 5, 9]):
        schedule = SCHEDULES[kind](period, start)
        for step in range(40):
            expected = next(filter(schedule.due, count(step + 1)))
            assert schedule.next_due(step) == expected, (schedule, step)
