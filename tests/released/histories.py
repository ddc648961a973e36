"""Tiny checkpoints that record their run, on two disks, in the situations that the record decides.

    PYTHONPATH=tests .venv/bin/python -m released.histories tests/released/VERSION

writes them, with the outcome of resuming each in ``outcomes.json``.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any

import numpy as np

from localsgd import CheckpointError, Checkpoints, every, run_threads

FOLDER = "histories"
# For each job: the disk of each rank, the step that it loads, and those that it saves.
SITUATIONS: dict[str, list[tuple[str, int | None, list[int]]]] = {
    "one-disk": [("aa", None, [1, 2]), ("aa", None, [3])],
    "went-back": [("ab", None, [1, 2]), ("ab", 1, [3])],
    "went-back-alone": [("ab", None, [1, 3]), ("a", 1, [2])],
    "continued-separately": [("ab", None, [1]), ("a", None, [2]), ("b", None, [3])],
    "different-runs": [("a", None, [1]), ("b", None, [2])],
}


def _job(folder: Path, disks: str, start: int | None, steps: list[int]) -> list[Any]:
    """The step and the value that each rank has loaded."""

    def work(comm: Any) -> list[Any]:
        value = np.zeros(1)
        disk = folder / disks[comm.rank]
        with Checkpoints(disk, {"value": {"x": value}}, comm, when=every(1)) as saves:
            loaded = [saves.load(start), value.item()]
            for step in steps:
                value[...] = step + comm.rank / 4
                saves.save(step)
        return loaded

    hosts = "+".join(str(disks.count(disk)) for disk in dict.fromkeys(disks))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        return run_threads(len(disks), work, hosts=hosts, deadline_s=60)


def outcome(sample: Path) -> Any:
    """What a job loads from a copy, and which folders are left after it has saved twice."""
    disks = "ab" if (sample / "b").is_dir() else "aa"
    with tempfile.TemporaryDirectory() as made:
        copy = shutil.copytree(sample, Path(made, "copy"))
        try:
            loaded = _job(copy, disks, None, [8, 9])
        except CheckpointError as error:
            return str(error).partition(":")[0]
        left = sorted(str(path.relative_to(copy)) for path in copy.glob("*/*"))
    return {"loaded": loaded, "left": left}


def write(release: Path) -> None:
    folder = release / FOLDER
    for name, jobs in SITUATIONS.items():
        for job in jobs:
            _job(folder / name, *job)
    outcomes = {name: outcome(folder / name) for name in SITUATIONS}
    (folder / "outcomes.json").write_text(json.dumps(outcomes, indent=1) + "\n")


if __name__ == "__main__":
    write(Path(sys.argv[1]))
