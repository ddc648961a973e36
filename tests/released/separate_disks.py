"""A checkpoint of two hosts that have their own disks, and how jobs continue from it."""

from __future__ import annotations

import shutil
import tempfile
import warnings
from pathlib import Path
from typing import Any

import localsgd
from released import stored, trainings, write_samples

FOLDER = "disks"
NAMES = ["AutoSGD, synchronous", "AutoSGD, compressed rounds", "AutoSGD, direct with AdamW"]
# The disk of each rank. The checkpoint was saved by the first job, and disk c is empty.
JOBS = ["aab", "bba", "aac", "ccb"]


def _start(comm: Any, folder: Path, job: str) -> tuple[list[Any], Any, Any]:
    disk = folder / job[comm.rank]
    return write_samples.checkpoint(comm, disk, NAMES, trainings.begin, localsgd.Checkpoints)


def continued(folder: Path, job: str) -> list[dict[str, Any]]:
    """The final parameters of each rank and training, from a copy of the disks in this folder."""

    def work(comm: Any) -> dict[str, Any]:
        workers, _, saves = _start(comm, Path(copy), job)
        with saves:
            assert saves.load() == trainings.SAVED_AFTER
            ends = {worker.name: trainings.train_to_end(worker) for worker in workers}
            saves.save(trainings.STOPPED_AFTER)
            assert saves.load() == trainings.STOPPED_AFTER
        return ends

    with tempfile.TemporaryDirectory() as copy, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "no host has the file")
        shutil.copytree(folder, copy, dirs_exist_ok=True)
        return write_samples.on_ranks(work)


def write(release: Path) -> None:
    def work(comm: Any) -> None:
        workers, _, saves = _start(comm, folder, JOBS[0])
        with saves:
            for worker in workers:
                trainings.train_to_save(worker)
            saves.save(trainings.SAVED_AFTER)

    folder = release / FOLDER
    write_samples.on_ranks(work)
    stored.write(folder / "ends.json", {job: continued(folder, job) for job in JOBS})
