"""``Workers``: the local steps of all workers of a task, as one compiled loop."""

from __future__ import annotations

import math
from functools import cache
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.tasks.data import Array
from benchmarks.tasks.models import Model, Params
from benchmarks.tasks.task import Task

jax.config.update("jax_cpu_enable_async_dispatch", False)
_STEPS_PER_CALL = 16


class Numbers(NamedTuple):
    """The hyperparameters of local steps."""

    beta1: float
    beta2: float
    decay: float


class Workers:
    """The parameters and optimizer states of all workers.

    Attributes:
        params, means, squares: parameters and the two moments, shape ``(workers, values)``.
        step: the steps so far.
    """

    def __init__(self, task: Task, count: int, seed: int, factors: Array = 1.0) -> None:
        """``factors`` multiply the learning rate of each step."""
        start = task.start(seed)
        self.task, self.step = task, 0
        self._shapes = tuple((name, values.shape) for name, values in start.items())
        self.params = np.tile(np.concatenate([it.ravel() for it in start.values()]), (count, 1))
        self.means = self.squares = np.zeros_like(self.params)
        self._batches, self._rates = task.batches(seed, count), task.rates() * factors
        self._loop = _compiled(task.model(), task.inner, self._shapes)

    def train(self, until: int, numbers: Numbers) -> None:
        """Takes local steps until there are so many."""
        state = self.params, self.means, self.squares
        while self.step < until:
            count = min(_STEPS_PER_CALL, until - self.step)
            steps = np.minimum(self.step + np.arange(_STEPS_PER_CALL), self.task.steps - 1)
            given = [count, self.step, self.task.clip, *numbers, *self._rates[steps]]
            state = self._loop(state, self._batches[steps], np.array(given, np.float32))
            self.step += count
        self.params, self.means, self.squares = np.array(state[0]), state[1], state[2]

    def named(self, flat: Array) -> Params:
        return _named(flat, self._shapes)


Shapes = tuple[tuple[str, tuple[int, ...]], ...]


def _named(flat: Array, shapes: Shapes) -> Params:
    ends = np.cumsum([math.prod(shape) for _, shape in shapes])
    return {
        name: flat[..., end - math.prod(shape) : end].reshape(*flat.shape[:-1], *shape)
        for (name, shape), end in zip(shapes, ends, strict=True)
    }


def is_for_muon(name: str, shape: tuple[int, ...]) -> bool:
    return name.startswith("w") and len(shape) == 2


@cache
def _compiled(model: Model, inner: str, shapes: Shapes) -> Any:
    is_matrix = np.concatenate([np.full(math.prod(it), len(it) > 1) for _, it in shapes])

    def flat(parts: Params) -> Array:
        return jnp.hstack([parts[name].reshape(len(parts[name]), -1) for name, _ in shapes])

    def loop(state: tuple[Array, ...], batches: Array, given: Array) -> tuple[Array, ...]:
        count, done, clip, beta1, beta2, decay = given[:6]

        def step(i: Array, state: tuple[Array, ...]) -> tuple[Array, ...]:
            (x, m, v), lr, t = state, given[6 + i], done + i + 1
            g = flat(jax.vmap(jax.grad(model.loss))(_named(x, shapes), batches[i]))
            g *= jnp.minimum(1, clip / (jnp.linalg.norm(g, axis=1, keepdims=True) + 1e-6))
            decayed = decay * is_matrix * x
            if inner == "sgd":
                m = beta1 * m + g + decayed
                return x - lr * m, m, v
            if inner == "lion":
                move = jnp.sign(beta1 * m + (1 - beta1) * g)
                return x - lr * (move + decayed), beta2 * m + (1 - beta2) * g, v
            if inner == "rmsprop":
                v = beta2 * v + (1 - beta2) * (g + decayed) ** 2
                return x - lr * (g + decayed) / (jnp.sqrt(v) + 1e-8), m, v
            m, v = beta1 * m + (1 - beta1) * g, beta2 * v + (1 - beta2) * g * g
            first, second = jax.lax.optimization_barrier((1 - beta1**t, 1 - beta2**t))
            move = m / first / (jnp.sqrt(v / second) + 1e-8)
            if inner == "muon":
                ahead, moves = _named(g + beta1 * (m - g), shapes), _named(move, shapes)
                moves |= {it[0]: _orthogonalized(ahead[it[0]]) for it in shapes if is_for_muon(*it)}
                move = flat(moves)
            return x - lr * (move + decayed), m, v

        return tuple(jax.lax.fori_loop(0, count.astype(int), step, state))

    return jax.jit(loop)


def _orthogonalized(x: Array) -> Array:
    """Muon's step for a stack of matrices, as large as one of AdamW."""
    if x.shape[1] > x.shape[2]:
        return _orthogonalized(x.mT).mT
    x /= jnp.linalg.norm(x, axis=(1, 2), keepdims=True) + 1e-7
    for _ in range(5):
        gram = x @ x.mT
        x = 3.4445 * x + (2.0315 * gram @ gram - 4.775 * gram) @ x
    return 0.2 * math.sqrt(x.shape[2]) * x
