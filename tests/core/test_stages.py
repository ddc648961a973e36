"""Options wrap the two calls of one ``step``."""

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest

from localsgd import PeriodicModelAverager, PostLocalSGDOptimizer, lr, solo
from localsgd.core.stages import followed, preceded

pytestmark = pytest.mark.main


class Descent:
    def __init__(self):
        self.param_groups = [{"params": [np.zeros(1)], "lr": 1.0}]

    def step(self):
        group = self.param_groups[0]
        group["params"][0] -= group["lr"]


def new_training(**options):
    return PostLocalSGDOptimizer(Descent(), PeriodicModelAverager(2, comm=solo()), **options)


def noting(events, name):
    def stage(training, calls):
        step = preceded(lambda: events.append(name), calls.step)
        count = followed(calls.count, lambda had_round: events.append((name, had_round)))
        return replace(calls, step=step, count=count)

    return stage


@pytest.mark.parametrize("names", [("scaler", "discards"), ("discards", "scaler")])
def test_stages_run_in_their_fixed_order_however_they_are_attached(names):
    training = new_training()
    events = []
    for name in names:
        training._stages.attach(name, noting(events, name))
    training.step()
    assert events == ["discards", "scaler", ("scaler", True), ("discards", True)]
    for name in names:
        training._stages.detach(name)
    training.step()
    assert len(events) == 4


def test_a_stage_without_a_place_in_the_order_is_refused():
    with pytest.raises(ValueError, match="its place"):
        new_training()._stages.attach("other", noting([], "other"))


def test_a_copy_steps_its_own_parameters_with_its_own_rate():
    training = new_training(rate=lr.constant(1.0))
    training.step()
    copied = deepcopy(training)
    copied.rate = None
    copied.param_groups[0]["lr"] = 3.0
    copied.step()
    weights = [each.param_groups[0]["params"][0].item() for each in (training, copied)]
    assert (weights, training.steps, copied.steps) == ([-1, -4], 1, 2)
