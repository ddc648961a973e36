"""Trainings of plain arrays, saved between rounds. Never change one; add another under a new name.

    PYTHONPATH=tests .venv/bin/python -m released.plain_trainings tests/released/NAME

writes the states that no earlier folder has, and one checkpoint of them.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np

import localsgd
from released import stored, trainings, write_samples

KIND = "plain"
FILE = f"{KIND}.json"

# The keys are not sorted, since saved arrays follow the program's order.
TREES = {
    "list": lambda a, b, c: [a, b, c],
    "dict": lambda a, b, c: {"w": a, "scale": c, "b": b},
    "nested": lambda a, b, c: {"top": [c], "layer": {"w": a, "b": b}},
}
NAMES = [
    "averager/list/periodic",
    "averager/dict/hierarchical, weighed by samples",
    "wrapper/dict/periodic",
    "wrapper/list/every, weighed by samples",
    "wrapper/list/hierarchical",
    *(
        f"{caller}/{tree}/{averager}"
        for caller in ("averager", "wrapper")
        for tree, averager in (
            ("list", "int8 between hosts"),
            ("dict", "outer SGD"),
            ("dict", "top-k between hosts"),
            ("nested", "int8 between hosts"),
        )
    ),
]


class Momentum:
    """A program's own optimizer, whose state has an entry "step" as the wrapper's has."""

    def __init__(self, arrays: dict[str, np.ndarray], tree: Any) -> None:
        self.param_groups = [{"params": tree}]
        self.arrays = arrays
        self.velocity = {key: np.zeros_like(array) for key, array in arrays.items()}
        self.steps = 0

    def step(self, rank: int) -> None:
        self.steps += 1
        for key, array in self.arrays.items():
            gradient = array - trainings.target_of(key, rank, self.steps)
            self.velocity[key] = self.velocity[key] / 2 + gradient
            array -= self.velocity[key] / 8

    def state_dict(self) -> dict[str, Any]:
        return {"step": self.steps, "velocity": dict(self.velocity)}

    def load_state_dict(self, state: Any) -> None:
        self.steps = state["step"]
        self.velocity = dict(state["velocity"])


class Worker(trainings.Worker):
    """One rank, which calls either the averager or a wrapper around it."""

    def __init__(self, name: str, comm: Any) -> None:
        caller, tree, averager = name.split("/")
        self.name = name
        self._rank = comm.rank
        self._arrays = {key: trainings.start_of(key) for key in trainings.SHAPES}
        self._tree = TREES[tree](**self._arrays)
        self._averager = trainings.AVERAGERS[averager](comm)
        self._is_weighed = averager in trainings.WEIGHED
        self.training = Momentum(self._arrays, self._tree)
        if caller == "wrapper":
            self.training = localsgd.PostLocalSGDOptimizer(self.training, self._averager)
        self.parts = {"params": self._arrays, "training": self.training}
        if caller == "averager":
            self.parts["averager"] = self._averager

    def values(self) -> dict[str, np.ndarray]:
        return self._arrays

    def take_steps(self, steps: range) -> None:
        calls_averager = "averager" in self.parts
        if calls_averager and not self._averager.rule.begun:
            self._averager.begin(self._tree)
        for step in steps:
            if self._is_weighed:
                self._averager.record_samples(self._rank + step)
            self.training.step(self._rank)
            if calls_averager:
                self._averager.average_parameters(self._tree)


def write(folder: Path) -> None:
    write_samples.write_states(folder / FILE, NAMES, Worker)
    names = list(stored.read(folder / FILE))
    checkpoint = folder / "checkpoints" / KIND
    write_samples.write_checkpoint(checkpoint, names, Worker, localsgd.Checkpoints)


if __name__ == "__main__":
    write(Path(sys.argv[1]))
