"""Synchronous steps of JAX give the weights of one process with the weighted mean gradient."""

from functools import cache, partial
from itertools import product

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from localsgd import run_threads
from localsgd.jax import Optax, TrainStep
from support.array_zoo import batch, flax_model, nested_loss, nested_params, nested_transformation
from support.synchronous_methods import LAYOUTS, METHODS, STEPS, batch_sizes

LOSS = partial(nested_loss, xp=jnp)


def mean_of(gradients, sizes):
    return jax.tree.map(lambda *own: np.average(own, axis=0, weights=sizes), *gradients)


@cache
def nested_in_one_process(sizes):
    params = jax.tree.map(jnp.float32, nested_params())
    transformation = nested_transformation()
    state = transformation.init(params)
    for step in range(STEPS):
        gradients = [jax.grad(LOSS)(params, *batch(step, *own)) for own in enumerate(sizes)]
        updates, state = transformation.update(mean_of(gradients, sizes), state, params)
        params = optax.apply_updates(params, updates)
    return [params] * len(sizes)


@cache
def flax_in_one_process(sizes):
    """Each worker keeps the statistics of its own batches."""
    state, gradients_of, _ = flax_model()
    statistics = [state.batch_stats] * len(sizes)
    for step in range(STEPS):
        results = [
            gradients_of(state.replace(batch_stats=statistics[rank]), *batch(step, rank, size))
            for rank, size in enumerate(sizes)
        ]
        gradients, statistics = zip(*results, strict=True)
        state = state.apply_gradients(grads=mean_of(gradients, sizes))
    return [(state.params, own) for own in statistics]


def train(comm, model, method, sizes):
    training = method(model)
    for step in range(STEPS):
        model.add_gradient(*batch(step, comm.rank, sizes[comm.rank]))
        if len(set(sizes)) > 1:
            training.averager.record_samples(sizes[comm.rank])
        training.step()


def train_nested(comm, method, sizes):
    params = jax.tree.map(jnp.float32, nested_params())
    train(comm, model := Optax(params, nested_transformation(), LOSS, comm=comm), method, sizes)
    return model.params


def train_flax(comm, method, sizes):
    state, _, train_step = flax_model()
    train(comm, model := TrainStep(state, train_step, comm), method, sizes)
    return model.params, model.train_state.batch_stats


@pytest.mark.parametrize(
    ("job", "reference"), [(train_nested, nested_in_one_process), (train_flax, flax_in_one_process)]
)
def test_a_model_of_the_zoo_equals_one_process(job, reference):
    flax_model()
    for name, layout in product(METHODS, LAYOUTS):
        # Sums in another order round differently in each of the steps.
        compare = partial(np.testing.assert_allclose, rtol=0, atol=2e-5, err_msg=f"{name} {layout}")
        for sizes in batch_sizes(layout):
            found = run_threads(len(sizes), job, METHODS[name], sizes, hosts=layout)
            jax.tree.map(compare, found, reference(tuple(sizes)))
