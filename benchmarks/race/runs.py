"""What a run of the race is, and the file that keeps the results of all runs."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# The results so far, from which an interrupted race continues.
CACHE = Path(__file__).parents[2] / "out/race/results.jsonl"


@dataclass(frozen=True)
class Entry:
    """A method with all its settings.

    Attributes:
        method: a key of ``methods.METHODS``.
        options: its keyword arguments.
        steps: the length of the training, and of its schedule of learning rates.
        inner: "AdamW" or "Muon".
        lr, beta: the inner optimizer's peak learning rate and first momentum.
    """

    method: str
    options: Mapping[str, Any] = field(default_factory=dict)
    steps: int = 1800
    inner: str = "AdamW"
    lr: float = 0.018
    beta: float = 0.8

    @property
    def settings(self) -> str:
        """Everything but the method, in words."""
        options = [f"{name.replace('_', ' ')} {value}" for name, value in self.options.items()]
        inner = f"{self.inner} at {self.lr:g}, β1 {self.beta:g}"
        return ", ".join([*options, inner, f"{self.steps} steps"])


@dataclass(frozen=True)
class Run:
    """One training, or its beginning.

    Attributes:
        task: a key of ``tasks.TASKS``.
        link: a key of ``entries.LINKS``.
        pace: for a short run that only measures seconds and bytes, the step from which it does so,
            and its last step; empty for a whole training.
    """

    task: str
    link: str
    entry: Entry
    seed: int
    pace: tuple[int, ...] = ()

    @property
    def key(self) -> str:
        what = "pace" if self.pace else f"seed {self.seed}"
        return f"{self.task}; {self.link}; {what}; {self.entry.method}; {self.entry.settings}"


@dataclass(frozen=True)
class Curve:
    """What a run measured after some of its steps; the last point is after its closing round.

    Attributes:
        seconds: since before the method was set up, on the slowest worker.
        sent_bytes: what the interface of a host has sent since then; the mean of the hosts.
        losses: of the mean of the workers' parameters, on held-out text; empty for a short run.
        choice: the line that repeats what an automatic method chose.
    """

    steps: list[int]
    seconds: list[float]
    sent_bytes: list[float]
    losses: list[float]
    choice: str = ""


def load() -> dict[str, Curve]:
    """The latest result of each run, by its key."""
    lines = map(json.loads, CACHE.read_text().splitlines()) if CACHE.exists() else ()
    return {line["run"]: Curve(**line["curve"]) for line in lines}


def save(curves: Mapping[str, Curve], path: Path = CACHE, *, append: bool = False) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a" if append else "w") as file:
        for key, curve in curves.items():
            print(json.dumps({"run": key, "curve": vars(curve)}, ensure_ascii=False), file=file)
