"""Where the ranks keep their state in the checkpoints of transformers' ``Trainer``.

``Trainer`` writes its usual checkpoint, and each rank adds a file, as in
``checkpoint-10/localsgd_rank_1.pt``. In the earlier layout, each rank but 0 had a whole checkpoint,
as ``rank-1/checkpoint-10``.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from localsgd.checks import agreed
from localsgd.comm import Communicator

# "common" is a checkpoint without the ranks' own states, as from DDP or with ``save_only_model``.
Layout = Literal["files", "folders", "common"]

_STATE = "trainer_state.json"


class NoCheckpoint(FileNotFoundError, ValueError):
    """A checkpoint is missing. It is a ValueError, too, like the error of ``Trainer``."""


@dataclass(frozen=True)
class Checkpoint:
    """The folder from which this rank resumes, and its layout."""

    folder: Path
    layout: Layout


def rank_file(folder: Path, rank: int) -> Path:
    """The file with the state of a rank."""
    return folder / f"localsgd_rank_{rank}.pt"


def find_checkpoint(comm: Communicator, given: object, output_dir: str) -> Checkpoint | None:
    """The checkpoint for ``resume_from_checkpoint``; True means the last complete one. Collective.

    Raises:
        NoCheckpoint: if this rank has no such checkpoint.
        ValueError: if it was saved by another number of ranks.
        MismatchError: on the other ranks in these cases, or if ranks name different checkpoints.
    """
    comm.agree(
        given if isinstance(given, bool) and given else bool(given), "resume_from_checkpoint"
    )
    if not given:
        return None
    folder = _latest(comm, Path(output_dir)) if given is True else Path(str(given)).expanduser()

    def find() -> Checkpoint:
        found = _of_rank(folder, comm.rank)
        if found is None:
            raise NoCheckpoint(
                "resume_from_checkpoint must name a checkpoint with the state of every rank, but "
                f"that of rank {comm.rank} is missing in {folder}. With another number of ranks, "
                "load the model with from_pretrained, and start a new training"
            )
        if rank_file(folder, comm.size).is_file():
            raise ValueError(
                f"a checkpoint must be resumed by as many ranks as saved it, got {comm.size} for "
                f"{folder}: start more, or load the model with from_pretrained"
            )
        return found

    found = agreed(comm, "checkpoints", find, lambda it: [it.folder.name])
    # Rank 0's folder of the earlier layout looks like a common one.
    layouts = comm.collect(found.layout)
    layout: Layout = "folders" if layouts[0] == "common" and "folders" in layouts else layouts[0]
    comm.agree(found.layout if comm.rank else layout, f"the layout of {folder.name}")
    return Checkpoint(found.folder, layout)


def _latest(comm: Communicator, parent: Path) -> Path:
    places = (parent, parent / f"rank-{comm.rank}")
    names = {it.name for place in places for it in place.glob("checkpoint-*")}
    numbered = [name for name in names if name.partition("-")[2].isdigit()]
    complete = comm.collect([name for name in numbered if _of_rank(parent / name, comm.rank)])
    common = set.intersection(*map(set, complete))
    if not common:
        raise NoCheckpoint(
            f"resume_from_checkpoint=True needs a checkpoint with the state of all {comm.size} "
            f"ranks, got none in {parent}"
        )
    return parent / str(max(common, key=lambda name: int(name.partition("-")[2])))


def _of_rank(folder: Path, rank: int) -> Checkpoint | None:
    """What a rank could load from a checkpoint; None if that is incomplete."""
    earlier = folder.parent / f"rank-{rank}"
    if any(folder.glob("localsgd_rank_*.pt")):
        is_complete = rank_file(folder, rank).is_file() and (folder / _STATE).is_file()
        return Checkpoint(folder, "files") if is_complete else None
    if rank and (earlier / folder.name / _STATE).is_file():
        return Checkpoint(earlier / folder.name, "folders")
    lacks_folder = rank and earlier.is_dir() and (folder / "rng_state.pth").is_file()
    return (
        Checkpoint(folder, "common") if (folder / _STATE).is_file() and not lacks_folder else None
    )
