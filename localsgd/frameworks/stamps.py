"""Stamps, which show whether the ranks' files of a trainer's checkpoint were saved together.

Trainers know a checkpoint only by its name, and another host may have an older one of that name.
A stamp is ``run-save-origin``. The origin stands for the disk of rank 0, so it tells what a kill or
a copy has left on another host from what that host has trained without this disk. Stamps of 0.4.0
have no origin, and earlier checkpoints have no stamp.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from uuid import uuid4

from localsgd.comm import Communicator
from localsgd.operations.checkpoint import CheckpointError

# The key of a stamp in a checkpoint that is one file.
STAMP = "localsgd_stamp"
_FILE = f"{STAMP}.json"
INTERRUPTED = "was not completely overwritten by all ranks"
# A run that continues a checkpoint without a stamp has a name that begins like this.
_UNSTAMPED = "unstamped"
_REMEDY = (
    "To continue from the first, move the second away. Otherwise, put the checkpoint that you want "
    "on the host of rank 0"
)


def new_stamp(comm: Communicator, continued: str | None, parent: str | Path) -> str:
    """The stamp of a checkpoint. Collective.

    Args:
        continued: the stamp that was last saved or loaded; None starts a new run.
        parent: the folder with rank 0's checkpoints.
    """
    run = uuid4().hex
    if continued is not None:
        run = run_of(continued) or f"{_UNSTAMPED}{run}"
    stamp = None if comm.rank else f"{run}-{uuid4().hex}-{origin_at(parent)}"
    return str(comm.collect(stamp)[0])


def variant(stamp: str, label: object) -> str:
    """Another stamp of the same run and origin, without communication."""
    run, _, rest = stamp.partition("-")
    return stamp and f"{run}-{label}.{rest}"


def run_of(stamp: str) -> str:
    return stamp.partition("-")[0]


def origin_of(stamp: str) -> str:
    return "".join(stamp.split("-")[2:])


def origin_at(folder: str | Path) -> str:
    """A name for a folder on this host, which a copy of it does not have."""
    place = str(folder)
    with suppress(OSError):
        place = f"{os.path.realpath(folder)} {os.stat(folder).st_ino}"
    return sha256(os.fsencode(f"{socket.gethostname()} {place}")).hexdigest()[:16]


def is_same_run(stamp: str, other: str) -> bool:
    return _continues(run_of(stamp), run_of(other)) or _continues(run_of(other), run_of(stamp))


def _continues(run: str, earlier: str) -> bool:
    return run == earlier or (not earlier and run.startswith(_UNSTAMPED))


def write_stamp(folder: Path, stamp: str) -> None:
    unfinished = folder / f"{_FILE}.part"
    unfinished.write_text(json.dumps(stamp))
    unfinished.replace(folder / _FILE)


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


def was_interrupted(
    comm: Communicator, path: object, stamp: str | None, parent: str | Path
) -> bool:
    """Whether only some ranks have overwritten a checkpoint, as after a kill. Collective.

    Args:
        path, stamp: as in ``require_same_stamp``.
        parent: as in ``new_stamp``.

    Raises:
        CheckpointError: if a rank's file is from another run, or from a job with another rank 0.
    """
    (wanted, here), *others = comm.collect([stamp, origin_at(parent)])
    differing = {found for found, _ in others} - {None, wanted}
    if wanted is None or not differing:
        return False

    def is_expected(found: str) -> bool:
        if not origin_of(found):
            # An earlier release has saved it, so it is older if rank 0's has an origin.
            return bool(origin_of(wanted))
        return origin_of(found) in (here, origin_of(wanted))

    if not all(is_same_run(found, wanted) and is_expected(found) for found in differing):
        require_same_stamp(comm, path, stamp)
    return True


def require_same_run(comm: Communicator, resumed: Path, stamps: Iterable[str]) -> None:
    """Raises CheckpointError if a disk has only other runs than rank 0 resumes. Collective.

    Args:
        stamps: those of all checkpoints that this rank has next to the resumed one.
    """
    own = map(run_of, stamps if comm.rank else [stamp_in(resumed)] * resumed.is_dir())
    (first, wanted), *others = comm.collect([str(resumed.parent.absolute()), sorted({*own})])
    for rank, (theirs, runs) in enumerate(others, 1):
        if wanted and any(runs) and not any(_continues(run, wanted[0]) for run in runs):
            raise CheckpointError(
                f"the hosts have different runs in {first} of rank 0 and {theirs} of rank {rank}. "
                f"{_REMEDY}"
            )
