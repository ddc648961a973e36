"""The blocking rounds of a ``Setting`` for all workers in one process, each on its own host.

It is about ten times as fast as the library on simulated links. tests/frameworks/test_tasks.py
holds it to the library's results.
"""

from __future__ import annotations

import math
from statistics import mean

import numpy as np

from benchmarks.tasks.data import Array
from benchmarks.tasks.task import Task
from benchmarks.tasks.workers import Numbers, Workers
from localsgd.tuning import Setting
from localsgd.tuning.setting import lowered


def simulated(task: Task, setting: Setting, count: int, seed: int) -> float:
    """The held-out loss of the mean of ``count`` workers after the last local step."""
    assert setting.period is not None and (setting.fragments, setting.delay) == (1, 0)
    workers, errors = Workers(task, count, seed, _rate_factors(task, setting)), []
    rounds, numbers = Rounds(setting, workers.params[0]), _numbers(task, setting)
    ends = set(range(setting.period, task.steps, setting.period))
    with np.errstate(all="ignore"):
        for step in sorted(ends.union(task.evaluations())):
            workers.train(step, numbers)
            if not np.isfinite(workers.params).all():
                return math.inf
            if step in task.evaluations():
                errors.append(task.error(workers.named(workers.params.mean(0))))
            if step in ends:
                if setting.moment_period and step % setting.moment_period < setting.period:
                    _share_moments(workers)
                workers.params = rounds.after(workers.params)
    return mean(errors)


def _rate_factors(task: Task, setting: Setting) -> Array:
    rates = task.rates()
    factors = np.array([*map(setting.lr_factor_at, rates, np.maximum.accumulate(rates))])
    beta1 = _numbers(task, setting).beta1
    return factors * ((1 - beta1) / (1 - task.beta1) if task.inner == "sgd" else 1)


def _numbers(task: Task, setting: Setting) -> Numbers:
    limit = setting.sgd_momentum if task.inner == "sgd" else setting.beta1
    beta1 = lowered(task.beta1, limit or 1, setting.beta_power)
    beta2 = max(task.beta2, min(task.beta2 ** (1 / setting.beta2_root), 0.999))
    decay = task.decay * (setting.decay_factor if task.inner in ("adam", "muon") else 1)
    return Numbers(beta1, beta2, decay)


class Rounds:
    """What hosts and owners keep between rounds."""

    def __init__(self, setting: Setting, start: Array) -> None:
        self._setting, self._count = setting, 0
        self._anchor = self._agreed = start.copy()
        self._velocity = self._unsent = self._unsent_result = np.zeros_like(start)

    def after(self, params: Array) -> Array:
        """The parameters of all workers after a round."""
        if self._setting.direct:
            changes = params - self._anchor
            sent = self._rounded(changes)
            return self._outer_step(sent.mean(0)) + (changes - sent)
        changes = params - self._agreed + self._unsent
        sent = self._rounded(changes)
        anchor = self._outer_step(self._agreed + sent.mean(0) - self._anchor)
        change = anchor - self._agreed + self._unsent_result
        result = self._rounded(change[None])[0]
        self._unsent, self._unsent_result = changes - sent, change - result
        self._agreed = self._agreed + result
        return np.tile(self._agreed, (len(params), 1))

    def _outer_step(self, change: Array) -> Array:
        self._count += 1
        momentum = self._setting.momentum_in(self._count)
        self._velocity = momentum * self._velocity + change
        self._anchor = self._anchor + change + momentum * self._velocity
        return self._anchor

    def _rounded(self, rows: Array) -> Array:
        """All rows as one message; the library's blocks begin at other places."""
        codec, found = self._setting.codec, rows.copy()
        if codec is not None:
            message = np.empty(codec.encoded_bytes(rows.size), np.uint8)
            codec.encode(rows.ravel(), message)
            codec.decode(message, found.ravel())
        return found


def _share_moments(workers: Workers) -> None:
    workers.squares = np.array(workers.squares)
    for own in workers.named(workers.squares).values():
        if own.ndim == 3 and 16 * sum(own.shape[1:]) <= own[0].size:
            rows, columns = own.mean((0, 2)), own.mean((0, 1))
            np.maximum(own, np.outer(rows / (rows.mean() + 1e-30), columns), out=own)
