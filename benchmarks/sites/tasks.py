"""The loss of four sites that are given no numbers, against synchronous training."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.sites.common import SITES, in_parallel, row
from benchmarks.tasks.baselines import synchronous
from benchmarks.tasks.library import _gradient, _optimizers
from benchmarks.tasks.suite import TASKS
from benchmarks.tasks.task import Task
from localsgd import Arena, SharedDiLoCo, lr, solo
from localsgd.comm.communicator import Array
from testbed.site_links import Line, World

NAMES, SEEDS, JOB_STEPS = ("GPT", "characters"), range(2), 300
STEP_S = 1.0
# A bucket in another region.
LINE = Line(100e6 / 8, 100e6 / 8, 0.05)


def shared_loss(
    task: Task, seed: int, job_steps: int | None = None, line: Line = LINE, **options: Any
) -> float:
    """The held-out loss after the samples of synchronous training; a site has a part of its batch.

    Args:
        job_steps: after so many steps a job leaves, and a new one takes its place.
    """
    world, rows = World(), np.concatenate(task.batches(seed, 1)[:, 0])
    factors, models = task.rates() / task.lr, []
    rate = lr.from_function(lambda done: float(factors[min(done // task.batch, task.steps - 1)]))

    def start() -> Any:
        params = Arena(task.start(seed), solo())
        places = tuple((it, params.layout.parts[it].start, params[it].shape) for it in params)
        gradient = _gradient(task.model(), places, task.clip)

        def add_gradient(indices: Array) -> None:
            # The last steps may be smaller, and each shape would be compiled.
            chosen = rows[np.resize(indices, task.batch // SITES)]
            params.grad.flat[:] = gradient(params.flat, chosen)

        inner, store = _optimizers(task, params), world.through(line)
        training = SharedDiLoCo(inner, store, rate=rate, **options)
        batches = training.batches(len(rows), task.batch // SITES, seed=seed)
        models.append((training, params))
        return world.start(training, batches, add_gradient, STEP_S, steps=job_steps)

    def is_finished() -> bool:
        ended = [job for job in jobs if job.averager.rule.has_ended]
        if any(job.training.progress == 1 for job in ended):
            return True
        jobs[:] = [start() if job in ended else job for job in jobs]
        return False

    jobs = [start() for _ in range(SITES)]
    world.run(is_finished, STEP_S, 10 * task.steps * STEP_S)
    final = next(it for training, it in models if training.merged_samples == len(rows))
    return task.error(dict(final.items()))


def _loss(case: tuple[str, str, int]) -> float:
    how, name, seed = case
    if how == "synchronous":
        return synchronous(TASKS[name], seed)
    return shared_loss(TASKS[name], seed, JOB_STEPS if how == "short" else None, period="auto")


def rows() -> Iterator[str]:
    cases = [*product(("synchronous", "whole", "short"), NAMES, SEEDS)]
    losses = dict(zip(cases, in_parallel(_loss, cases), strict=True))

    def mean(how: str, name: str) -> float:
        return fmean(losses[how, name, seed] for seed in SEEDS)

    whole = f'loss above synchronous training, {SITES} sites, `period="auto"`, {len(SEEDS)} seeds'
    short = f"the same with jobs of {JOB_STEPS} steps"
    for what, how, goal in ((whole, "whole", 3), (short, "short", 5)):
        found = {name: 100 * (mean(how, name) / mean("synchronous", name) - 1) for name in NAMES}
        words = ", ".join(f"{name} {it:+.1f} %" for name, it in found.items())
        yield row(what, words, "", f"at most {goal} %", max(found.values()) <= goal)
