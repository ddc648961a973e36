"""Synchronous steps of numpy give the weights of one process with the weighted mean gradient."""

import numpy as np
import pytest

from localsgd import Arena, optim, run_threads
from support.array_zoo import FROZEN, batch, nested_gradients, nested_params
from support.synchronous_methods import LAYOUTS, METHODS, STEPS, batch_sizes

pytestmark = pytest.mark.main

RATE = 0.3
MOMENTUM = 0.9


def one_process(sizes):
    params = nested_params()
    trained = {"bias": params["encoder"]["bias"], "weight": params["head"]["weight"]}
    velocities = dict.fromkeys(trained, 0.0)
    for step in range(STEPS):
        parts = [nested_gradients(params, *batch(step, *own)) for own in enumerate(sizes)]
        for layer, name in [("encoder", "bias"), ("head", "weight")]:
            mean = np.average([part[layer][name] for part in parts], axis=0, weights=sizes)
            velocities[name] = MOMENTUM * velocities[name] + mean
            trained[name] -= RATE * velocities[name]
    return [params["encoder"][FROZEN], *trained.values()]


def train(comm, method, sizes):
    start = nested_params()
    arena = Arena({**start["encoder"], **start["head"]}, comm)
    params = {**start, "encoder": arena, "head": arena}
    groups = [{"params": arena.subset(["bias", "weight"])}]
    training = method(optim.SGD(groups, lr=RATE, momentum=MOMENTUM))
    for step in range(STEPS):
        gradients = nested_gradients(params, *batch(step, comm.rank, sizes[comm.rank]))
        arena.grad["bias"] = gradients["encoder"]["bias"]
        arena.grad["weight"] = gradients["head"]["weight"]
        if len(set(sizes)) > 1:
            training.averager.record_samples(sizes[comm.rank])
        training.step()
    return [arena[name].copy() for name in (FROZEN, "bias", "weight")]


@pytest.mark.parametrize("name", METHODS)
def test_a_nested_model_with_a_frozen_array_equals_one_process(name):
    for layout in LAYOUTS:
        for sizes in batch_sizes(layout):
            first, *others = run_threads(len(sizes), train, METHODS[name], sizes, hosts=layout)
            for found, expected in zip(first, one_process(sizes), strict=True):
                # Sums in another order round differently in each of the steps.
                np.testing.assert_allclose(found, expected, rtol=0, atol=2e-6)
            np.testing.assert_equal(others, [first] * len(others))
