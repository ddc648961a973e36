"""Small models of numpy and JAX, as ``model_zoo.py`` has for torch. It does not import localsgd."""

from functools import cache
from typing import Any

import numpy as np

FEATURES = 6
OUTPUTS = 3
FROZEN = "projection"


def batch(step, rank, size=8):
    """Features and targets; each rank has its own distribution."""
    x = np.random.default_rng([step, rank]).normal(rank / 2, size=(size, FEATURES))
    return x.astype(np.float32), np.sin(x[:, :OUTPUTS]).astype(np.float32)


def nested_params():
    """A nested dict with a frozen array, and a number."""
    generator = np.random.default_rng(0)

    def drawn(*shape):
        return generator.normal(scale=0.4, size=shape).astype(np.float32)

    return {
        "encoder": {FROZEN: drawn(FEATURES, FEATURES), "bias": drawn(FEATURES)},
        "head": {"weight": drawn(FEATURES, OUTPUTS)},
        "scale": 1.5,
    }


def nested_loss(params, x, y, xp=np):
    hidden = xp.tanh(x @ params["encoder"][FROZEN] + params["encoder"]["bias"])
    return xp.mean((params["scale"] * hidden @ params["head"]["weight"] - y) ** 2) / 2


def nested_gradients(params, x, y):
    """Those of the two trained arrays, in a dict of the same form."""
    hidden = np.tanh(x @ params["encoder"][FROZEN] + params["encoder"]["bias"])
    weight = params["head"]["weight"]
    errors = params["scale"] * (params["scale"] * hidden @ weight - y) / y.size
    return {
        "encoder": {"bias": (errors @ weight.T * (1 - hidden**2)).sum(0)},
        "head": {"weight": hidden.T @ errors},
    }


def nested_transformation():
    """AdamW of optax for all but the frozen array; JAX also trains the number."""
    import optax

    labels = {"encoder": {FROZEN: "frozen", "bias": "adam"}, "head": "adam", "scale": "adam"}
    parts = {"adam": optax.adamw(0.02, eps=1e-3), "frozen": optax.set_to_zero()}
    return optax.multi_transform(parts, labels)


@cache
def flax_model():
    """A ``TrainState`` with ``batch_stats``, and two functions of a state and a batch.

    The first returns gradients and new statistics, and the second the state after a step.
    """
    import jax
    import optax
    from flax import linen
    from flax.training import train_state

    class Net(linen.Module):
        @linen.compact
        def __call__(self, x):
            x = linen.Dense(FEATURES, use_bias=False)(x)
            x = linen.BatchNorm(use_running_average=False, momentum=0.8)(x)
            return linen.Dense(OUTPUTS)(linen.tanh(x))

    class State(train_state.TrainState):
        batch_stats: Any

    @jax.jit
    def gradients_of(state, x, y):
        def loss(params):
            variables = {"params": params, "batch_stats": state.batch_stats}
            outputs, changed = state.apply_fn(variables, x, mutable=["batch_stats"])
            return ((outputs - y) ** 2).mean(), changed["batch_stats"]

        return jax.grad(loss, has_aux=True)(state.params)

    @jax.jit
    def train_step(state, x, y):
        gradients, statistics = gradients_of(state, x, y)
        return state.apply_gradients(grads=gradients, batch_stats=statistics)

    variables = Net().init(jax.random.key(0), batch(0, 0)[0])
    state = State.create(apply_fn=Net().apply, tx=optax.adamw(0.02, eps=1e-3), **variables)
    return state, gradients_of, train_step
