"""Synchronous training: its tuning, and the efficiency of other trainings against it."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from statistics import mean

import numpy as np

from benchmarks.tasks.task import Task
from benchmarks.tasks.workers import Numbers, Workers

# The lengths of the synchronous trainings that others are compared with.
SHARES = (1 / 32, 1 / 16, 1 / 8, 1 / 4, 1 / 2, 3 / 4, 1, 3 / 2)
_BETA2 = (0.9, 0.95, 0.99, 0.999)


def synchronous(task: Task, seed: int) -> float:
    """The held-out loss of one worker that gets the whole batch."""
    alone, errors = Workers(task, 1, seed), []
    for step in task.evaluations():
        alone.train(step, Numbers(task.beta1, task.beta2, task.decay))
        errors.append(task.error(alone.named(alone.params[0])))
    return mean(errors)


def efficiency(loss: float, curve: Sequence[float]) -> float:
    """The share of the steps with which synchronous training reaches this loss.

    Args:
        curve: its losses with the schedule shortened to each of ``SHARES``.

    Returns:
        At least the first and at most the last of ``SHARES``.
    """
    whole = SHARES.index(1)
    # Noise and overfitting must not make a longer training count as worse.
    shorter, longer = np.maximum.accumulate(curve[whole::-1]), np.minimum.accumulate(curve[whole:])
    falling = np.concatenate([shorter[:0:-1], longer])
    return math.exp(np.interp(-math.log(loss), -np.log(falling), np.log(SHARES)))


def tuned(task: Task, loss_of: Callable[[Task], float]) -> Task:
    """Changes rate, beta2 or decay, one at a time, while that lowers the loss by 0.1 %."""
    while better := next((it for it in _near(task) if loss_of(it) < 0.999 * loss_of(task)), None):
        task = better
    return task


def _near(task: Task) -> Iterator[Task]:
    if task.inner != "sgd":
        place = _BETA2.index(task.beta2)
        yield from (replace(task, beta2=it) for i, it in enumerate(_BETA2) if abs(i - place) == 1)
    for factor in (1.5, 1 / 1.5):
        yield replace(task, lr=float(f"{task.lr * factor:.2g}"))
    for factor in (3, 1 / 3):
        yield replace(task, decay=float(f"{task.decay * factor:.1g}"))
