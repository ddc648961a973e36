"""What a program adds to a training survives: recorded samples, and the members of a mixin."""

from types import SimpleNamespace

import numpy as np
import pytest

from localsgd import (
    ModelAverager,
    PostLocalSGDOptimizer,
    every,
    run_threads,
)

pytestmark = pytest.mark.main


def test_the_state_of_an_own_optimizer_has_the_samples_recorded_since_the_round():
    """The ranks have 1 + 1 and 5 + 1 samples, so the mean of 0 and 1 is 6 / 8."""

    def work(comm):
        w = np.full(1, float(comm.rank))
        state = {"step": 0}
        for samples in (1 + 4 * comm.rank, 1):
            inner = SimpleNamespace(param_groups=[{"params": [w]}], step=lambda: None)
            training = PostLocalSGDOptimizer(inner, ModelAverager(every(2), comm))
            training.load_state_dict(state)
            training.averager.record_samples(samples)
            training.step()
            state = training.state_dict()
        return w.item()

    assert run_threads(2, work) == [0.75, 0.75]
