"""A list of optimizers acts as one."""

from copy import deepcopy

import numpy as np
import pytest

from localsgd import Arena, LocalSGD, optim, solo

pytestmark = pytest.mark.main


def start():
    """With a gradient of -1, the steps are 1, 1.5, 1.75 and so on."""
    params = Arena({"a": np.zeros(1), "b": np.zeros(1)}, solo())
    optimizers = [optim.SGD(params.subset([name]), 1.0, momentum=0.5) for name in "ab"]
    return params, LocalSGD(optimizers, 2)


def train(params, training, steps):
    for _ in range(steps):
        params.grad.flat[:] -= 1
        training.step()
    return [params[name].item() for name in "ab"]


def test_zero_grad_discards_the_gradients_of_all():
    params, training = start()
    params.grad.flat[:] = 7
    training.zero_grad()
    assert train(params, training, 1) == [1, 1]


def test_reset_state_clears_the_momentum_of_all():
    params, training = start()
    train(params, training, 2)
    training.optim.reset_state()
    assert train(params, training, 1) == [1 + 1.5 + 1] * 2


@pytest.mark.parametrize("options", [{}, {"micro_batches": 2}])
def test_an_invalid_rate_of_the_second_stops_the_step_of_the_first(options):
    params, training = start()
    training.param_groups[1]["lr"] = -1.0
    params.grad.flat[:] = 1
    with pytest.raises(ValueError, match="lr"):
        training.step(**options)
    assert not params.flat.any()


def test_a_state_that_the_second_refuses_does_not_change_the_first():
    params, training = start()
    train(params, training, 1)
    saved = deepcopy(training.optim.state_dict())
    saved["state"]["b"]["momentum_buffer"] = np.zeros(5)
    train(params, training, 1)
    with pytest.raises(ValueError, match="shape"):
        training.optim.load_state_dict(saved)
    assert train(params, training, 1) == [1 + 1.5 + 1.75] * 2
