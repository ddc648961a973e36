"""What probes find for a model of 100 M values, on a clock that only their tasks advance."""

from __future__ import annotations

import pytest

from localsgd.tuning.probes import Prober

pytestmark = pytest.mark.main

COUNT = 100_000_000


class Clock:
    """As much of a single worker's communicator as a probe needs."""

    seconds = 0.0
    rank = part = 0

    def now(self):
        return self.seconds

    computed = now

    def collect_ranks(self, value, label):
        return [value]


def probed(seconds_of):
    """The estimate for the whole model, and the time that it took."""
    clock = Clock()

    def task(count):
        def work():
            clock.seconds += seconds_of(count)

        return work

    return Prober(clock)._probe("a task", COUNT, task)[1], clock.seconds


def test_pauses_of_a_busy_machine_are_not_taken_for_a_slow_link():
    """The link needs 3 s. A pause of 30 ms in a probe of 16,384 values would count as 183 s."""
    estimate_s, _ = probed(lambda count: 1e-3 + 3 * count / COUNT + 0.03 * (count > 10_000))
    assert 3 < estimate_s < 4


def test_a_distant_link_is_measured_with_few_runs():
    """100 Mbit/s and 30 ms: four runs of 64 values, one each of 1,024, 16,384 and 262,144, and two
    of 1,048,576. That is 9 latencies and 0.76 s for the values."""
    estimate_s, took_s = probed(lambda count: 0.03 + 32 * count / COUNT)
    assert estimate_s == pytest.approx(32, rel=0.01)
    assert took_s == pytest.approx(9 * 0.03 + 0.76, abs=0.01)
