"""``Runs``: the results of trainings, which are kept in a file so that none is repeated."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.tasks.baselines import SHARES, efficiency, synchronous
from benchmarks.tasks.simulation import simulated
from benchmarks.tasks.suite import TASKS
from benchmarks.tasks.task import Task
from localsgd.tuning import Setting


class Runs:
    """Losses are means over the seeds. Delete the file after you change a model or the library."""

    def __init__(self, path: Path, seeds: Sequence[int]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        lines = path.read_text().splitlines() if path.exists() else []
        self._path, self._seeds, self._known = path, seeds, dict(map(json.loads, lines))

    def synchronous(self, name: str, task: Task | None = None) -> float:
        """The loss of a task, or of a variant of it."""
        task = task or TASKS[name]
        return fmean(self._each(name, task, "synchronous", lambda seed: synchronous(task, seed)))

    def simulated(self, name: str, setting: Setting, workers: int) -> float:
        task, words = TASKS[name], f"{workers} workers, {setting}"
        return fmean(self._each(name, task, words, partial(simulated, task, setting, workers)))

    def efficiency(self, name: str, loss: float) -> float:
        task = TASKS[name]
        shortened = (replace(task, steps=int(share * task.steps)) for share in SHARES)
        return efficiency(loss, [self.synchronous(name, it) for it in shortened])

    def once(self, key: str, run: Callable[[], Any]) -> Any:
        """The result of ``run``, unless the file has one for this key."""
        if key not in self._known:
            self._known[key] = run()
            with self._path.open("a") as file:
                file.write(f"{json.dumps([key, self._known[key]])}\n")
        return self._known[key]

    def _each(self, name: str, task: Task, words: str, run: Callable[[int], Any]) -> list[Any]:
        key = f"{name} {astuple(task)[1:]}, {words}"
        return [self.once(f"{key}, seed {seed}", partial(run, seed)) for seed in self._seeds]
