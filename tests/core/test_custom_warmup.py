"""A warm-up does not disturb a program's own groups and schedules."""

import numpy as np
import pytest

from localsgd import ModelAverager, post_local, run_threads
from localsgd.core.mean import Mean

pytestmark = pytest.mark.main


def test_the_first_round_may_leave_out_a_worker():
    def work(comm):
        pair = comm.split(comm.rank < 2)

        class InPair(Mean):
            def group_due(self, step):
                return pair if comm.rank < 2 and self.counting.schedule.due(step) else None

        averager = ModelAverager(post_local(2, 1), comm, rule=InPair)
        w = np.full(1, float(comm.rank))
        for _ in range(2):
            averager.average_parameters(w)
        return w.item()

    assert run_threads(3, work) == [0.5, 0.5, 2]


def test_a_custom_schedule_is_not_asked_about_earlier_steps():
    class Recording:
        warmup_steps = 1
        latest = 0

        def due(self, step):
            assert step >= self.latest
            self.latest = step
            return step > 1

    def work(comm):
        averager = ModelAverager(Recording(), comm)
        return [averager.average_parameters(np.zeros(1)) for _ in range(3)]

    assert run_threads(2, work) == [[False, True, True]] * 2
