"""The JAX adapter on two ranks, beside a jitted step of optax with an Allreduce by hand."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen
from flax.training.train_state import TrainState

from benchmarks.features.by_hand import WORLD, mean
from benchmarks.features.rows import MODELS, PERIOD, Side, Sides, add_row, arrays_of, repeated
from localsgd import LocalSGD
from localsgd.jax import Optax, TrainStep, average

ADAMW = optax.adamw(1e-4)
SIZES = "small", "large", "transformer"
_VOCABULARY = 512


class Transformer(linen.Module):  # type: ignore[misc]
    @linen.compact  # type: ignore[untyped-decorator]
    def __call__(self, tokens: Any) -> Any:
        x = linen.Embed(_VOCABULARY, 256)(tokens)
        for _ in range(4):
            x += linen.SelfAttention(4)(linen.LayerNorm()(x))
            x += linen.Dense(256)(linen.gelu(linen.Dense(1024)(linen.LayerNorm()(x))))
        return linen.Dense(_VOCABULARY)(x)


def loss(params: Any, x: Any) -> Any:
    if "params" in params:
        logits = Transformer().apply(params, x)
        return optax.softmax_cross_entropy_with_integer_labels(logits, x).mean()
    for layer in range(len(params) // 2):
        x = jnp.tanh(x @ params[f"w{layer}"] + params[f"b{layer}"])
    return jnp.mean((x - 0.5) ** 2)


def train_step(state: Any, x: Any) -> tuple[Any, Any]:
    value, gradients = jax.value_and_grad(loss)(state.params, x)
    return state.apply_gradients(grads=gradients), value


def batch_of(size: str) -> Any:
    rng = np.random.default_rng(WORLD.rank)
    if size == "transformer":
        return jnp.asarray(rng.integers(0, _VOCABULARY, (8, 32)))
    return jnp.asarray(rng.standard_normal((32, MODELS[size][1]), np.float32))


def params_of(size: str) -> Any:
    if size != "transformer":
        return jax.tree.map(jnp.asarray, arrays_of(size))
    rng = np.random.default_rng(0)
    shapes = jax.eval_shape(Transformer().init, jax.random.key(0), batch_of(size))
    return jax.tree.map(lambda leaf: jnp.float32(rng.normal(0, 0.02, leaf.shape)), shapes)


def state_of(size: str) -> Any:
    return TrainState.create(apply_fn=None, params=params_of(size), tx=ADAMW)


def mean_by_hand(tree: Any) -> Any:
    means = jax.tree.map(lambda leaf: jax.device_put(mean(np.array(leaf))), tree)
    return jax.block_until_ready(means)


def period_by_hand(size: str) -> Side:
    state = state_of(size)
    batch = batch_of(size)
    step = jax.jit(train_step, donate_argnums=0)

    def period() -> None:
        nonlocal state
        for _ in range(PERIOD):
            state, value = step(state, batch)
            # ``add_gradient`` returns the loss, too.
            float(value)
        state = jax.block_until_ready(state.replace(params=mean_by_hand(state.params)))

    return period


def steps(size: str, make_model: Callable[[str], Optax]) -> Sides:
    model = make_model(size)
    batch = batch_of(size)
    training = LocalSGD(model, PERIOD)

    def step() -> None:
        model.add_gradient(batch)
        training.step()

    return Sides(repeated(step), {"jitted optax": period_by_hand(size)}, PERIOD)


def one_average(size: str) -> Sides:
    tree = params_of(size)
    baselines = {"Allreduce of each": lambda: mean_by_hand(tree)}
    return Sides(lambda: jax.block_until_ready(average(tree)), baselines)


add_row("Optax", steps, lambda size: Optax(params_of(size), ADAMW, loss), sizes=SIZES)
add_row(
    "TrainStep", steps, lambda size: TrainStep(state_of(size), jax.jit(train_step)), sizes=SIZES
)
add_row("average", one_average)
