"""JAX's arrays stay on their device, and the arena gets them only when something needs them."""

import gc
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax.training.train_state import TrainState

from localsgd import (
    Arena,
    AutoSGD,
    DiLoCo,
    GradientStage,
    LocalSGD,
    StreamingDiLoCo,
    optim,
    run_threads,
    solo,
)
from localsgd.jax import Optax, TrainStep
from localsgd.jax.packed import pack, unpack

pytestmark = pytest.mark.ci

START = {"a": np.ones(4, np.float32), "b": np.zeros((2, 3), np.float32)}


def loss(params, target):
    return sum(0.5 * ((leaf - target) ** 2).sum() for leaf in params.values())


@partial(jax.jit, donate_argnums=0)
def train_step(state, target):
    return state.apply_gradients(grads=jax.grad(loss)(state.params, target))


def new_state():
    params = jax.tree.map(jnp.array, START)
    state = TrainState.create(apply_fn=None, params=params, tx=optax.sgd(0.5))
    return state.replace(step=jnp.zeros((), int))


MODELS = {
    "Optax": lambda comm: Optax(START, optax.sgd(0.5), loss, comm),
    "TrainStep": lambda comm: TrainStep(new_state(), train_step, comm),
}


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize(
    "method",
    [
        partial(LocalSGD, period=8),
        partial(DiLoCo, period=8),
        partial(AutoSGD, settings={0: {"period": 8}}),
    ],
)
def test_a_local_step_neither_reads_nor_writes_the_arena(kind, method):
    def work(comm):
        model = MODELS[kind](comm)
        (arena,) = model.arenas
        # These views bypass the arena.
        memories = [arena.flat[:], arena.grad.residence._memory["a"]]
        training = method(model)
        for step in range(5):
            if step == 1:
                for memory in memories:
                    memory[...] = np.nan
            model.add_gradient(2.0 * comm.rank)
            training.step()
        assert all(np.isnan(memory).all() for memory in memories)
        return arena["a"].tolist()

    assert run_threads(2, work, hosts="1+1") == [[1 / 32] * 4, [2 - 1 / 32] * 4]


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize(
    "method",
    [
        partial(LocalSGD, period=3, warmup_steps=2),
        partial(StreamingDiLoCo, period=4, fragments=2, delay=1),
        lambda inner: LocalSGD(
            inner, 3, gradients=GradientStage(comm=inner.arenas[0].comm, max_norm=1)
        ),
        partial(AutoSGD, settings={2: {"period": 4, "fragments": 2, "delay": 1}, 10: {}}),
    ],
)
def test_rounds_means_and_clipping_have_the_values_of_numpy(kind, method):
    def work(comm):
        model = MODELS[kind](comm)
        arena = Arena(START, comm)
        trainings = [method(model), method(optim.SGD(arena, lr=0.5))]
        for step in range(13):
            for target in (step % 3, 2.0 * comm.rank):
                model.add_gradient(float(target))
                arena.grad.flat += arena.flat - target
            for training in trainings:
                training.step(micro_batches=2)
        for training in trainings:
            training.flush()
        for name, leaf in model.params.items():
            # XLA may fuse a product with a sum.
            np.testing.assert_allclose(leaf, arena[name], rtol=1e-5)

    run_threads(2, work, hosts="1+1")


def test_a_write_through_an_array_from_before_the_last_step_is_refused():
    model = MODELS["Optax"](solo())
    (arena,) = model.arenas
    kept = [arena["a"], arena.flat, arena.grad["a"]]
    model.step(partial(model.add_gradient, 0.0))
    for array in kept:
        with pytest.raises(ValueError, match="read-only"):
            array[...] = 7
    arena["a"] += 1
    assert model.params["a"].tolist() == [1.5] * 4


def test_the_arrays_of_the_caller_are_never_donated():
    state = new_state()
    model = TrainStep(state, train_step, solo())
    seen = [state]
    for _ in range(3):
        model.step(partial(model.add_gradient, 0.0))
        seen.append(model.train_state)
    found = [(int(state.step), float(state.params["a"][0])) for state in seen]
    assert found == [(0, 1), (1, 0.5), (2, 0.25), (3, 0.125)]


@pytest.mark.parametrize("kind", MODELS)
def test_outer_momentum_does_not_move_a_model_that_was_restored_through_the_arena(kind):
    def work(comm):
        model = MODELS[kind](comm)
        (arena,) = model.arenas
        training = DiLoCo(model, period=4)
        for step in range(12):
            model.add_gradient(2.0 + step + comm.rank)
            training.step()
        for name, values in START.items():
            arena[name] = values
        for _ in range(4):
            training.step()
        return {name: values.tolist() for name, values in model.params.items()}

    assert run_threads(2, work) == [{name: it.tolist() for name, it in START.items()}] * 2


# The last one is too large to be joined with the others.
SHAPES = {"scalar": (), "empty": (0, 3), "vector": (5,), "matrix": (3, 7), "large": (129, 64)}


def random_params(seed):
    rng = np.random.default_rng(seed)
    return {name: jnp.float32(rng.normal(size=shape)) for name, shape in SHAPES.items()}


@pytest.mark.parametrize(
    "transformation",
    [
        optax.adamw(0.1),
        optax.adam(0.1, mu_dtype=jnp.bfloat16),
        optax.inject_hyperparams(optax.sgd)(optax.linear_schedule(0.1, 0, 9), momentum=0.9),
        optax.MultiSteps(optax.adam(0.1), 2),
        optax.masked(optax.trace(0.5), {name: name != "vector" for name in SHAPES}),
        optax.chain(optax.add_noise(0.1, 0.5, key=0), optax.rmsprop(0.1)),
    ],
)
def test_the_state_is_that_of_optax_whether_or_not_the_program_reads_it(transformation):
    params = random_params(0)
    unread, read = (Optax(params, transformation, loss, solo()) for _ in range(2))
    state = transformation.init(params)
    for target in (1.0, 2.0, 3.0, 4.0, 5.0):
        updates, state = transformation.update(jax.grad(loss)(params, target), state, params)
        params = optax.apply_updates(params, updates)
        for model in (unread, read):
            model.step(partial(model.add_gradient, target))
        assert jax.tree.structure(read.state["optax"]) == jax.tree.structure(state)

    def arrays(tree):
        leaves = jax.tree.leaves(tree)
        return [leaf for leaf in leaves if jnp.issubdtype(leaf.dtype, jnp.number)]

    found = [arrays((model.params, model.state["optax"])) for model in (unread, read)]
    for first, second, wanted in zip(*found, arrays((params, state)), strict=True):
        np.testing.assert_array_equal(first, second, strict=True)
        assert (first.dtype, first.shape) == (wanted.dtype, wanted.shape)
        # XLA may fuse a product with a sum.
        tolerance = 1e-2 if "bfloat16" in str(jax.tree.map(jnp.result_type, state)) else 1e-5
        np.testing.assert_allclose(np.float32(first), np.float32(wanted), tolerance, tolerance)


def test_the_state_of_many_small_parameters_takes_few_arrays():
    def arrays_of_a_model(count):
        before = len(jax.live_arrays())
        params = [np.ones(4, np.float32)] * count
        model = Optax(params, optax.adam(0.1), lambda params: sum(map(jnp.sum, params)), solo())
        model.step(model.add_gradient)
        model.state_dict()
        return len(jax.live_arrays()) - before

    gc.collect()
    gc.disable()
    try:
        # One for each parameter, one for both moments of all, and the count.
        assert arrays_of_a_model(20) == 22
    finally:
        gc.enable()


def test_a_rate_that_the_program_sets_lets_the_step_reuse_the_state():
    """Otherwise JAX would warn of donated buffers."""
    model = Optax(START, optax.inject_hyperparams(optax.adam)(0.25), loss, solo())
    for rate in (0.5, 0.0):
        model.state["optax"].hyperparams["learning_rate"] = rate
        model.step(partial(model.add_gradient, 3.0))
    assert model.params["a"].tolist() == pytest.approx([1.5] * 4, rel=1e-4)


def test_sharded_arrays_of_the_state_stay_as_they_are():
    mesh = jax.make_mesh((1,), ("x",))
    specs = [jax.P(None, "x"), jax.P("x", None), jax.P(None, None)]
    tree = [jax.device_put(jnp.ones((2, 2)), jax.NamedSharding(mesh, spec)) for spec in specs]
    restored = unpack(jax.jit(pack)(tree))
    assert [*map(jax.typeof, restored)] == [*map(jax.typeof, tree)]
