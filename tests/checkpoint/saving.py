"""A training of one number, for the tests of where checkpoints lie."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from localsgd import Checkpoints, Communicator, every, solo


class Saving:
    """Its value at a step is the step, and a hundredth for every run."""

    def __init__(self, folder: Path | str, comm: Communicator | None = None, **how: Any) -> None:
        self.value = np.zeros(1)
        parts = {"value": {"x": self.value}}
        self.saves = Checkpoints(folder, parts, comm or solo(), **{"when": every(1), **how})

    def save(self, *steps: int, run: int = 0) -> None:
        for step in steps:
            self.value[...] = step + run / 100
            self.saves.save(step)
        self.saves.wait()

    def load(self, step: int | None = None) -> float | None:
        """The value that was loaded."""
        return None if self.saves.load(step) is None else float(self.value[0])


def saved(folder: Path | str, *steps: int, run: int = 0, **how: Any) -> None:
    """A job that saves after these steps, and ends."""
    saving = Saving(folder, **how)
    saving.save(*steps, run=run)
    saving.saves.close()


def loaded(folder: Path | str, step: int | None = None) -> float | None:
    """What a job finds that only reads."""
    saving = Saving(folder)
    try:
        return saving.load(step)
    finally:
        saving.saves.close()


def names(folder: Path) -> list[str]:
    """What is there, by the last digits of steps: ``["2", "4.set-aside"]``."""
    found = sorted(path.name for path in folder.iterdir())
    return [name.removeprefix("step-").lstrip("0") for name in found]


def damage(folder: Path, *steps: int) -> None:
    for step in steps:
        (folder / f"step-{step:09d}" / "rank-00000.safetensors").write_bytes(b"")
