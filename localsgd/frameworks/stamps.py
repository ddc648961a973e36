"""Stamps, which show whether the ranks' files of a trainer's checkpoint were saved together.

Trainers know a checkpoint only by its name, and another host may have an older one of that name.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

from localsgd.checkpoint import CheckpointError
from localsgd.comm import Communicator

# The key of a stamp in a checkpoint that is one file.
STAMP = "localsgd_stamp"
_FILE = f"{STAMP}.json"
_REMEDY = (
    "To continue from the first, move the second away. Otherwise, put the checkpoint that you want "
    "on the host of rank 0"
)


def new_stamp(comm: Communicator, continued: str = "") -> str:
    """A stamp for the run of another stamp, or for a new run. Collective."""
    return str(comm.collect(f"{run_of(continued) or uuid4().hex}-{uuid4().hex}")[0])


def run_of(stamp: str) -> str:
    return stamp.partition("-")[0]


def write_stamp(folder: Path, stamp: str) -> None:
    (folder / _FILE).write_text(json.dumps(stamp))


def stamp_in(*folders: Path) -> str:
    """The first stamp in these folders; empty if DDP or an earlier release has saved them."""
    for folder in folders:
        with suppress(OSError, ValueError):
            return str(json.loads((folder / _FILE).read_text()))
    return ""


def require_same_stamp(comm: Communicator, path: object, stamp: str | None) -> None:
    """Raises CheckpointError if stamps differ; None stands for no checkpoint. Collective."""
    (first, wanted), *others = comm.collect([str(path), stamp])
    for rank, (theirs, found) in enumerate(others, 1):
        if None not in (found, wanted) and found != wanted:
            raise CheckpointError(
                f"{first} of rank 0 and {theirs} of rank {rank} were not saved together, so one "
                f"is outdated or from another run. {_REMEDY}"
            )


def require_same_run(comm: Communicator, resumed: Path, stamps: Iterable[str]) -> None:
    """Raises CheckpointError if a disk has only other runs than rank 0 resumes. Collective.

    Args:
        stamps: those of all checkpoints that this rank has next to the resumed one.
    """
    own = map(run_of, stamps if comm.rank else [stamp_in(resumed)] * resumed.is_dir())
    (first, wanted), *others = comm.collect([str(resumed.parent.absolute()), sorted({*own})])
    for rank, (theirs, runs) in enumerate(others, 1):
        if wanted and any(runs) and wanted[0] not in runs:
            raise CheckpointError(
                f"the hosts have different runs in {first} of rank 0 and {theirs} of rank {rank}. "
                f"{_REMEDY}"
            )
