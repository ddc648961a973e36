"""A task through ``AutoSGD`` itself, on a simulated link; each worker has its own host."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import cache
from statistics import mean
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from benchmarks.tasks.data import Array
from benchmarks.tasks.models import Model
from benchmarks.tasks.task import Task
from benchmarks.tasks.workers import is_for_muon
from localsgd import Arena, AutoSGD, lr, optim
from localsgd.comm import Communicator
from localsgd.simulate import simulate

_STEP_S, _LATENCY_S = 0.1, 0.001


class Outcome(NamedTuple):
    """The held-out loss after a flush, the share of the time spent computing, and the setting."""

    loss: float
    computing: float
    setting: str


def trained(
    task: Task,
    workers: int,
    link_steps: float,
    seed: int,
    settings: Mapping[int, Mapping[str, Any]] | None = None,
) -> Outcome:
    """Trains on a link on which an exact average takes as long as ``link_steps`` steps."""
    start, batches = task.start(seed), task.batches(seed, workers)
    factors, evaluations = task.rates() / task.lr, task.evaluations()
    rate = lr.from_function(lambda step: float(factors[min(step, task.steps - 1)]))

    def train(comm: Communicator) -> Outcome:
        params, errors = Arena(start, comm), []
        training = AutoSGD(_optimizers(task, params), rate=rate, settings=settings)
        places = tuple((it, params.layout.parts[it].start, params[it].shape) for it in params)
        gradient = _gradient(task.model(), places, task.clip)
        for step, rows in enumerate(batches[:, comm.rank], 1):
            params.grad.flat[:] = gradient(params.flat, rows)
            training.step()
            if step == task.steps:
                training.flush()
            if step in evaluations and comm.rank == 0:
                errors.append(task.error(dict(params.items())))
        computing = task.steps * _STEP_S / comm.computed()
        return Outcome(mean(errors or [math.nan]), computing, str(training.setting))

    sent_bits = 2 * (1 - 1 / workers) * 32 * sum(it.size for it in start.values())
    network = f"wan={sent_bits / (link_steps * _STEP_S)}bit/s,{_LATENCY_S}s"
    try:
        found = simulate(train, workers=workers, network=network, step_time_s=_STEP_S)
    except ArithmeticError:
        return Outcome(math.inf, 1.0, "diverged")
    first: Outcome = found.results[0]
    return first


@cache
def _gradient(
    model: Model, places: tuple[tuple[str, int, tuple[int, ...]], ...], clip: float
) -> Any:
    """The clipped gradient of flat parameters, since passing each array to JAX takes longer."""

    def loss(flat: Array, rows: Array) -> Array:
        named = {it: flat[at : at + math.prod(shape)].reshape(shape) for it, at, shape in places}
        return model.loss(named, rows)

    def clipped(flat: Array, rows: Array) -> Array:
        found = jax.grad(loss)(flat, rows)
        return found * jnp.minimum(1, clip / (jnp.linalg.norm(found) + 1e-6))

    return jax.jit(clipped)


def _optimizers(task: Task, params: Arena) -> list[Any]:
    hidden = [it for it in params if task.inner == "muon" and is_for_muon(it, params[it].shape)]
    matrices = [it for it in params if params[it].ndim > 1 and it not in hidden]
    vectors = [it for it in params if params[it].ndim == 1]
    groups = [
        {"params": params.subset(names), "weight_decay": decay}
        for names, decay in ((matrices, task.decay), (vectors, 0.0))
        if names
    ]
    if task.inner == "sgd":
        return [optim.SGD(groups, task.lr, momentum=task.beta1)]
    if task.inner == "rmsprop":
        return [optim.RMSprop(groups, task.lr, alpha=task.beta2)]
    kind = optim.Lion if task.inner == "lion" else optim.AdamW
    found: list[Any] = [kind(groups, task.lr, betas=(task.beta1, task.beta2))]
    if hidden:
        muon = optim.Muon(
            params.subset(hidden),
            task.lr,
            weight_decay=task.decay,
            momentum=task.beta1,
            adjust_lr_fn="match_rms_adamw",
        )
        found.append(muon)
    return found
