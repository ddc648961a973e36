"""Flax, NNX and Equinox with ``AutoSGD``, against one optax with the mean of all gradients."""

from __future__ import annotations

from copy import deepcopy
from functools import wraps
from typing import Any

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training import train_state
from jax.tree_util import tree_leaves, tree_map

from localsgd import AutoSGD, run_threads, solo
from localsgd.jax import Optax, TrainStep, average
from localsgd.tuning.inner_optimizer import kind_of

STEPS = 3
ADAM = optax.adam(0.05, eps=1e-3)


def batch(rank, step):
    return np.random.default_rng([rank, step]).normal(rank, size=(6, 2)).astype(np.float32)


def key_of(rank, step):
    return jax.random.key(10 * step + rank)


def assert_close(found, wanted):
    for own, other in zip(tree_leaves(found), tree_leaves(wanted), strict=True):
        np.testing.assert_allclose(own, other, atol=1e-5)


class Linen(nn.Module):
    @nn.compact
    def __call__(self, x):
        hidden = nn.BatchNorm(use_running_average=False, momentum=0.5)(nn.tanh(nn.Dense(4)(x)))
        return nn.Dense(2)(nn.Dropout(0.3, deterministic=False)(hidden))


def linen():
    variables = Linen().init(jax.random.key(0), batch(0, 0))

    def loss(params, statistics, x, key):
        given = {"params": params, "batch_stats": statistics}
        out, new = Linen().apply(given, x, rngs={"dropout": key}, mutable=["batch_stats"])
        return ((out - x) ** 2).mean(), new["batch_stats"]

    return variables["params"], variables["batch_stats"], loss


class Nnx(nnx.Module):
    def __init__(self, rngs):
        self.layer, self.norm = nnx.Linear(2, 2, rngs=rngs), nnx.BatchNorm(2, rngs=rngs)
        self.dropout = nnx.Dropout(0.3)


def with_nnx():
    graph, params, rest = nnx.split(Nnx(nnx.Rngs(0)), nnx.Param, ...)

    def loss(params, rest, x, key):
        net = nnx.merge(graph, params, rest, copy=True)
        out = net.dropout(net.norm(nnx.tanh(net.layer(x))), rngs=nnx.Rngs(key))
        return ((out - x) ** 2).mean(), nnx.state(net, nnx.Not(nnx.Param))

    return params, rest, loss


def equinox():
    net = eqx.nn.MLP(2, 2, 4, 1, key=jax.random.key(0))
    with pytest.raises(TypeError, match=r"eqx.partition\(model"):
        Optax(net, ADAM, comm=solo())
    params, static = eqx.partition(net, eqx.is_inexact_array)

    def loss(params, last, x, key):
        out = eqx.nn.Dropout(0.3)(jax.vmap(eqx.combine(params, static))(x), key=key)
        return ((out - x) ** 2).mean(), out.mean()

    return params, jnp.zeros(()), loss


def reference(params, rest, loss):
    state, rests = ADAM.init(params), [rest, rest]
    gradient = jax.jit(jax.grad(loss, has_aux=True))
    for step in range(STEPS):
        found = [gradient(params, rests[it], batch(it, step), key_of(it, step)) for it in (0, 1)]
        gradients, rests = zip(*found, strict=True)
        updates, state = ADAM.update(tree_map(lambda a, b: (a + b) / 2, *gradients), state)
        params = optax.apply_updates(params, updates)
    return params, tree_map(lambda a, b: (a + b) / 2, *rests)


@pytest.mark.long
@pytest.mark.parametrize("library", [linen, with_nnx, equinox])
def test_a_model_with_statistics_and_dropout_trains_with_the_mean_gradient(library):
    params, first, loss = library()

    def work(comm):
        model, rest = Optax(params, ADAM, loss, comm, has_aux=True), first
        training = AutoSGD(model, settings={})
        for step in range(STEPS):
            _, rest = model.add_gradient(rest, batch(comm.rank, step), key_of(comm.rank, step))
            training.step()
        return model.params, average(rest, comm)

    for found in run_threads(2, work):
        assert_close(found, reference(params, first, loss))


class State(train_state.TrainState):
    batch_stats: Any


def test_a_jitted_step_with_a_train_state_runs_unchanged_and_resumes():
    params, statistics, loss = linen()

    @jax.jit
    def train_step(state, x, key):
        found, gradients = jax.value_and_grad(loss, has_aux=True)(
            state.params, state.batch_stats, x, key
        )
        return state.apply_gradients(grads=gradients, batch_stats=found[1]), {"loss": found[0]}

    def start(comm):
        state = State.create(apply_fn=None, params=params, tx=ADAM, batch_stats=statistics)
        model = TrainStep(state, train_step, comm)
        return model, AutoSGD(model, settings={})

    def work(comm):
        model, training = start(comm)
        for step in range(STEPS):
            if step == 2:
                values, saved = model.arenas[0].flat.copy(), deepcopy(training.state_dict())
                model, training = start(comm)
                model.arenas[0].flat[:] = values
                training.load_state_dict(saved)
            metrics = model.add_gradient(batch(comm.rank, step), key_of(comm.rank, step))
            training.step()
        state = model.train_state
        assert (state.step, state.opt_state[0].count, [*metrics]) == (STEPS, STEPS, ["loss"])
        return state.params, average(state.batch_stats, comm)

    for found in run_threads(2, work):
        assert_close(found, reference(params, statistics, loss))


@pytest.mark.ci
def test_a_setting_scales_the_updates_of_optax_only_in_the_step():
    model = Optax({"w": jnp.ones(1)}, optax.sgd(0.5), lambda params: params["w"].sum(), solo())
    AutoSGD(model, settings={0: {"period": 2, "lr_factor": 0.25}}).step(model.add_gradient)
    assert (model.params["w"], model.update_scale) == (1 - 0.5 * 0.25, 1)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("second", "kind"),
    [(optax.sgd(0.1, momentum=0.5), "sgd"), (ADAM, "optax"), (optax.lion(0.1), "other")],
)
def test_the_kind_of_a_partitioned_transformation_depends_on_all_its_parts(second, kind):
    parts = {"first": optax.sgd(0.1, momentum=0.9), "second": second}
    transformation = optax.multi_transform(parts, {name: name for name in parts})
    params = {name: jnp.ones(1) for name in parts}
    assert kind_of([Optax(params, transformation, comm=solo())]) == kind


def descend(state, x):
    return state.apply_gradients(grads={"b": jnp.zeros(1), "w": x})


def clamped(state, x, limit=0.75):
    state = descend(state, x)
    return state.replace(params={**state.params, "w": jnp.clip(state.params["w"], -limit, limit)})


def weight_after(steps, train_step, *, transformation=None, calls=1):
    """Starts at 0, with the gradient 1 and the rate 0.5."""
    # The unused parameter is below the smallest normal number, which XLA takes for zero.
    params = {"b": jnp.full(1, 1e-42), "w": jnp.zeros(1)}
    state = train_state.TrainState.create(
        apply_fn=None, params=params, tx=transformation or optax.sgd(0.5)
    )
    model = TrainStep(state, train_step, solo())
    for _ in range(steps):
        for _ in range(calls):
            model.add_gradient(jnp.ones(1) / calls)
        model.step()
    return model.params["w"].item()


@pytest.mark.ci
def test_a_step_that_applies_gradients_twice_is_refused():
    with pytest.raises(ValueError, match="apply_gradients once"):
        weight_after(1, jax.jit(lambda state, x: descend(descend(state, x), x)))


@pytest.mark.ci
def test_a_clamp_is_refused_as_soon_as_it_acts():
    assert weight_after(2, jax.jit(clamped)) == -1
    with pytest.raises(ValueError, match=r"a change of 'w': .* optax\.chain"):
        weight_after(3, jax.jit(clamped))


def with_a_trial(state, x):
    """As SAM, which evaluates other parameters first."""
    moved = descend(state, x)
    return descend(state, x + 0 * moved.params["w"])


@pytest.mark.ci
@pytest.mark.parametrize(
    ("train_step", "options", "expected"),
    [
        (descend, {}, -1.5),
        (jax.jit(descend, donate_argnums=0), {}, -1.5),
        (jax.jit(descend), {"calls": 2}, -1.5),
        (jax.jit(with_a_trial), {}, -1.5),
        (jax.jit(lambda state, x: descend(state, x).replace(step=state.step + 4)), {}, -1.5),
        (jax.jit(lambda state, x: clamped(state, x, limit=9)), {}, -1.5),
        (
            jax.jit(descend),
            {"transformation": optax.chain(optax.sgd(0.5), optax.keep_params_nonnegative())},
            0,
        ),
    ],
)
def test_steps_that_change_parameters_only_by_their_gradients_are_accepted(
    train_step, options, expected
):
    assert weight_after(3, train_step, **options) == expected


@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "repeats"),
    [
        ({"static_argnums": 2}, 2),
        ({"static_argnums": 2}, "2"),
        ({"compiler_options": {"xla_embed_ir_in_executable": False}}, None),
    ],
)
def test_a_step_that_cannot_be_compiled_within_another_function_is_accepted(options, repeats):
    def repeated(state, x, repeats):
        return descend(state, x * int(repeats or 2))

    params = {"b": jnp.zeros(1), "w": jnp.zeros(1)}
    state = train_state.TrainState.create(apply_fn=None, params=params, tx=optax.sgd(0.5))
    model = TrainStep(state, jax.jit(repeated, **options), solo())
    for _ in range(3):
        model.add_gradient(jnp.ones(1), repeats)
        model.step()
    assert model.params["w"].item() == -3


@pytest.mark.ci
def test_python_around_a_compiled_step_runs_in_every_step():
    compiled = jax.jit(descend)
    calls = []

    @wraps(compiled)
    def logged(state, x):
        calls.append(int(state.step))
        return compiled(state, x)

    assert weight_after(3, logged) == -1.5
    assert calls == [0, 1, 2]
