"""Every sequence of jobs that load, save and are killed, on separate disks.

    PYTHONPATH=tests python -m checkpoint.killed_saves [--disks 2] [--depth 2] [--as-released]

After each, all ranks must load their own state of one save: the interrupted one, or the one that
they would have loaded before it. It prints the number of sequences.
"""

from __future__ import annotations

import argparse
import logging
import os
import tempfile
import warnings
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from localsgd import Checkpoints, Communicator, every, run_threads
from localsgd.operations.checkpoint import folder
from support import kills


@dataclass(frozen=True)
class Job:
    """Loads the newest checkpoint, the oldest or none, and saves once, so many steps later."""

    loads: str
    steps: int
    keep: int


@dataclass(frozen=True)
class Save:
    step: int
    number: int


JOBS = [
    Job("newest", 10, keep=2),
    Job("newest", 10, keep=1),
    Job("newest", 0, keep=1),
    Job("oldest", 5, keep=2),
    Job("oldest", 10, keep=2),
    Job("oldest", 25, keep=1),
    Job("none", 10, keep=2),
    Job("none", 35, keep=1),
]


def essence(state: kills.State) -> frozenset[tuple[str, bytes | None]]:
    """The manifests that ``load`` can see."""
    return frozenset(
        (name, content)
        for name, content in state.items()
        if name.endswith("manifest.json") and "set-aside" not in name and ".gone" not in name
    )


def explore(comm: Communicator, root: Path, depth: int, is_as_released: bool) -> int:
    disk, numbers = root / str(comm.rank), count()

    def checkpoints(mark: dict[str, int], keep: int = 2) -> Checkpoints:
        return Checkpoints(disk, {"mark": mark}, comm, when=every(1), keep=keep)

    def oldest() -> int | None:
        """Of the checkpoints that all disks have."""
        own = folder.CheckpointFolder(disk)
        manifests = folder.manifests_in(own.paths(own.complete_pending(comm)))
        found = comm.collect([[step, manifest.text()] for step, manifest in manifests.items()])
        return min((it[0] for it in found[0] if all(it in each for each in found)), default=None)

    def run(job: Job, resumed: Save | None) -> Save:
        mark: dict[str, int] = {}
        with checkpoints(mark, job.keep) as saves:
            step = None
            if job.loads != "none":
                step = saves.load(oldest() if job.loads == "oldest" else None)
            saved = Save((step or 0) + job.steps, next(numbers))
            mark.update(number=saved.number, rank=comm.rank)
            saves.save(saved.step)
            # Otherwise a collective of close() would record the disk while the writer changes it.
            saves.wait()
        return saved

    def check(before: Save | None, saved: Save, has_ended: bool) -> Save | None:
        step = reader.load()
        now = None if step is None else Save(step, loaded["number"])
        assert comm.collect(repr(now)) == [repr(now)] * comm.size
        assert now == saved or not has_ended, now
        if not is_as_released:
            assert now in (before, saved) and (now is None or loaded["rank"] == comm.rank), now
        return now

    loaded: dict[str, int] = {}
    reader = checkpoints(loaded)
    sequences = kills.Sequences(comm, disk, JOBS, run, check, essence)
    sequences.explore(None, 1)
    kills.restore(disk, {})
    run(Job("none", 10, keep=2), None)
    sequences.explore(run(Job("newest", 10, keep=2), None), depth)
    reader.close()
    return sequences.count


def without_pending(state_of):
    """Releases up to 0.4.0 could be killed with no manifest in the hidden folder of a disk."""

    def state(disk: Path) -> kills.State:
        return {name: it for name, it in state_of(disk).items() if ".unfinished-" not in name}

    return state


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--disks", type=int, default=2)
    parser.add_argument("--depth", type=int, default=2)
    parser.add_argument(
        "--as-released",
        action="store_true",
        help="leave the disks as kills of 0.4.0 did, and require only that they are not refused",
    )
    options = parser.parse_args()
    # Only processes are killed here, not machines.
    os.fsync = lambda file: None
    logging.getLogger("localsgd").setLevel(logging.ERROR)
    warnings.simplefilter("ignore", UserWarning)
    if options.as_released:
        kills.state_of = without_pending(kills.state_of)
    kills.install(run_threads(1, type)[0])
    with tempfile.TemporaryDirectory() as made:
        arguments = Path(made).resolve(), options.depth, options.as_released
        hosts = "+".join("1" * options.disks)
        print(run_threads(options.disks, explore, *arguments, hosts=hosts)[0], "sequences")
