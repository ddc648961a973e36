"""``Task``: a model with the hyperparameters of its synchronous training."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any, Literal

import jax
import numpy as np

from benchmarks.tasks.data import Array
from benchmarks.tasks.models import Model, Params


@dataclass(frozen=True)
class Task:
    """A training. The batch is that of all workers together, so one baseline serves any number.

    Attributes:
        model: makes the model, or returns the one that it has made.
        inner: "muon" leaves all but the hidden matrices to AdamW.
        schedule: "cosine" warms up and ends at 5 %; "linear" ends at 0; "late" does so in the last
            fifth; "steps" falls to a tenth after 60 % and again after 85 %.
        decay: the weight decay of matrices; added to the gradient with "sgd" and "rmsprop".
        clip: the largest norm of a worker's gradient.
    """

    model: Callable[[], Model]
    inner: Literal["adam", "rmsprop", "muon", "lion", "sgd"]
    lr: float
    steps: int = 1024
    batch: int = 128
    schedule: Literal["cosine", "linear", "late", "steps", "constant"] = "cosine"
    beta1: float = 0.9
    beta2: float = 0.999
    decay: float = 0.0
    clip: float = math.inf

    def rates(self) -> Array:
        """The learning rate of every step."""
        step, rise = np.arange(self.steps), max(1, self.steps // 20)
        done = step / self.steps
        cosine = 0.525 + 0.475 * np.cos(np.pi * (step - rise) / (self.steps - rise))
        factors = {
            "cosine": np.where(step < rise, (step + 1) / rise, cosine),
            "linear": 1 - done,
            "late": np.minimum(1, 5 * (1 - done)),
            "steps": 0.1 ** np.digitize(done, [0.6, 0.85]),
            "constant": np.ones(self.steps),
        }
        return self.lr * factors[self.schedule]

    def start(self, seed: int) -> Params:
        made = self.model().start(np.random.default_rng([seed, 0]))
        return {name: values.astype(np.float32) for name, values in made.items()}

    def batches(self, seed: int, workers: int) -> Array:
        """Shape ``(steps, workers, rows, columns)``."""
        rows = _drawn(self.model(), seed, self.steps, self.batch)
        return rows.reshape(self.steps, workers, -1, rows.shape[-1])

    def evaluations(self) -> list[int]:
        """The steps whose errors are averaged. Two players circle, so one moment says little."""
        count = 1 if self.model().error is None else 16
        return [self.steps - back * self.steps // 32 for back in reversed(range(count))]

    def error(self, params: Params) -> float:
        """The held-out loss; infinite if training has diverged."""
        model = self.model()
        found = float(_evaluator(model)(params, model.held_out))
        return found if math.isfinite(found) else math.inf


@lru_cache(4)
def _drawn(model: Model, seed: int, steps: int, batch: int) -> Array:
    random, shape = np.random.default_rng([seed, 1]), (steps, batch // len(model.sources))
    return np.hstack([rows[random.integers(len(rows), size=shape)] for rows in model.sources])


@cache
def _evaluator(model: Model) -> Any:
    return jax.jit(model.error or model.loss)
