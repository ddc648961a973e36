"""A training under ``--restarts`` that meets the faults of a plan; run by ``chaos_restarts.py``.

python chaos_restarts_job.py PLAN: the JSON file of ``Run.job``, with the faults by step.
"""

from __future__ import annotations

import faulthandler
import hashlib
import json
import os
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np

from chaos_job import COUNT, DEADLINE_S, SAYS_AFTER_S, Fate, averager_of
from localsgd import Arena, Checkpoints, PostLocalSGDOptimizer, every, optim, world

KILL = "a killed rank"
NAN = "NaN"
FULL = "a full disk"
VANISHED = "a vanished disk"
HOST = "a lost host"


class Faults:
    """Causes the faults, and ends those that pass. Files remember them over the restarts.

    A fault has a ``kind``, a ``rank``, and the number of ``restarts`` after which it has passed;
    None if it stays.
    """

    def __init__(self, plan, comm):
        self._by_step = {int(step): fault for step, fault in plan["faults"].items()}
        self._folder = Path(plan["folder"])
        self._comm = comm
        self._attempt = int(os.environ.get("LOCALSGD_RESTART", "0"))
        self._disks = sorted(self._folder.glob("disk-*"))

    def disk_of(self, rank):
        return self._disks[self._comm.topology.host_of[rank] % len(self._disks)]

    def end_those_that_have_passed(self):
        for step, fault in self._by_step.items() if self._comm.rank == 0 else ():
            struck = self._folder / f"struck-{step}"
            if not struck.exists() or fault["restarts"] is None:
                continue
            if self._attempt >= int(struck.read_text()) + fault["restarts"]:
                repair(self._folder, fault["kind"])
        self._comm.barrier()

    def meet(self, step, arena):
        """Call it between the gradient and the step."""
        fault = self._by_step.get(step)
        if fault is None:
            return
        struck = self._folder / f"struck-{step}"
        is_new = not any(self._comm.collect(struck.exists()))
        is_victim = self._comm.rank == fault["rank"]
        if is_victim and is_new:
            struck.write_text(str(self._attempt))
        if is_victim and fault["kind"] == NAN and (is_new or fault["restarts"] is None):
            arena.grad.flat[step] = np.nan
        if is_victim and is_new:
            self._strike(fault)
        # All ranks wait here until their host is lost.
        while is_new and fault["kind"] == HOST:
            self._comm.barrier()

    def _strike(self, fault):
        if fault["kind"] == FULL:
            filler = self.disk_of(fault["rank"]) / "filler"
            with suppress(OSError), filler.open("wb", buffering=0) as file:
                while True:
                    file.write(bytes(4096))
        if fault["kind"] == VANISHED:
            for disk in self._disks:
                (disk / "saves").rename(disk / "away")
        if fault["kills"]:
            os.kill(os.getpid(), signal.SIGKILL)


def repair(folder, kind):
    for disk in folder.glob("disk-*"):
        if kind == FULL:
            (disk / "filler").unlink(missing_ok=True)
        if kind == VANISHED and (disk / "away").exists():
            # A disk that is mounted again hides what was written to its mount point.
            shutil.rmtree(disk / "saves", ignore_errors=True)
            (disk / "away").rename(disk / "saves")


def train(plan, comm):
    folder = Path(plan["folder"])
    faults = Faults(plan, comm)
    faults.end_those_that_have_passed()
    arena = Arena({"w": np.full(COUNT, 5.0, np.float32)}, comm)
    averager = averager_of(plan["averager"], comm, Fate(folder, comm.rank))
    training = PostLocalSGDOptimizer(optim.SGD(arena, lr=0.1, momentum=0.5), averager)
    noise = np.random.default_rng(comm.rank)
    parts = {"params": arena, "training": training, "noise": noise}
    with Checkpoints(faults.disk_of(comm.rank) / "saves", parts, comm, when=every(4)) as saves:
        start = saves.load() or 0
        if comm.rank == 0:
            with (folder / "starts").open("a") as starts:
                print(start, file=starts)
        for step in range(start + 1, plan["steps"] + 1):
            arena.grad.flat[...] = arena.flat + noise.normal(size=COUNT, scale=0.1)
            faults.meet(step, arena)
            training.step()
            saves.after(step)
            # Faults begin once there is a checkpoint. Later saves run beside them.
            if step == 4:
                saves.wait()
        training.flush()
    report = {"number": comm.rank, "digest": hashlib.sha256(arena.flat).hexdigest()}
    (folder / f"report-{comm.rank}").write_text(json.dumps(report))


if __name__ == "__main__":
    faulthandler.dump_traceback_later(SAYS_AFTER_S)
    train(json.loads(Path(sys.argv[1]).read_text()), world(deadline_s=DEADLINE_S))
