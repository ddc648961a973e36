"""Where the ranks keep their state in the checkpoints of transformers' ``Trainer``.

``Trainer`` writes its usual checkpoint, and each rank adds a file, as in
``checkpoint-10/localsgd_rank_1.pt``. In the earlier layout, each rank but 0 had a whole checkpoint,
as ``rank-1/checkpoint-10``.

If a host with its own disk lacks the checkpoint, all ranks continue from the state of rank 0. That
host gets the model's files in ``checkpoint-10/from-rank-0``, and never a pickle.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch

from localsgd.checkpoint.disks import disks_of, read_piece, send_bytes
from localsgd.checkpoint.folder import CheckpointError, on_all, set_aside
from localsgd.checks import agreed
from localsgd.comm import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.comm.log import log
from localsgd.frameworks.first_state import savers_of, state_of_first, without_own_part
from localsgd.frameworks.stamps import require_same_run, require_same_stamp, run_of, stamp_in

# "common" is a checkpoint without the ranks' own states, as from DDP or with ``save_only_model``.
Layout = Literal["files", "folders", "common"]

_STATE = "trainer_state.json"
_RECEIVED = "from-rank-0"


class NoCheckpoint(FileNotFoundError, ValueError):
    """A checkpoint is missing. It is a ValueError, too, like the error of ``Trainer``."""


@dataclass(frozen=True)
class Checkpoint:
    """The folder from which this rank resumes, and its layout.

    Attributes:
        received: the state of rank 0 if all ranks continue from that, until it is taken.
    """

    folder: Path
    layout: Layout
    received: list[Any] = field(default_factory=list)

    def peek(self, rank: int) -> Any:
        """This rank's state, whose tensors may stay in the file."""
        return self.received[0] if self.received else _load(self.folder, rank, mmap=True)

    def take(self, rank: int) -> Any:
        """This rank's state."""
        return self.received.pop() if self.received else _load(self.folder, rank, mmap=False)


def _load(folder: Path, rank: int, *, mmap: bool) -> Any:
    return torch.load(rank_file(folder, rank), map_location="cpu", weights_only=True, mmap=mmap)


def rank_file(folder: Path, rank: int) -> Path:
    """The file with the state of a rank."""
    return folder / f"localsgd_rank_{rank}.pt"


def find_checkpoint(
    comm: Communicator, given: object, output_dir: str, *, is_sharded: bool = False
) -> Checkpoint | None:
    """The checkpoint for ``resume_from_checkpoint``; True means the last complete one. Collective.

    Args:
        is_sharded: whether ranks have different parts of the model, so that each needs its file.

    Raises:
        NoCheckpoint: if this rank has no such checkpoint.
        CheckpointError: on every rank, if the disks have different runs or checkpoints.
        ValueError: if it was saved by another number of ranks.
        MismatchError: on the other ranks in these cases, or if ranks name different checkpoints.
    """
    if _are_last_of_each_disk(comm, given, Path(output_dir)):
        given = True
    comm.agree(
        given if isinstance(given, bool) and given else bool(given), "resume_from_checkpoint"
    )
    if not given:
        return None
    if given is True:
        folder = _latest(comm, Path(output_dir), is_sharded=is_sharded)
    else:
        folder = Path(str(given)).expanduser()
    _require_one_run(comm, folder, is_latest=given is True)
    if not is_sharded and (lacking := _new_ranks(comm, folder)):
        return _from_first(comm, folder, lacking, f"{folder} is missing for {name_ranks(lacking)}")

    def find() -> Checkpoint:
        found = _of_rank(folder, comm.rank)
        if found is None:
            raise NoCheckpoint(
                "resume_from_checkpoint must name a checkpoint with the state of every rank, but "
                f"that of rank {comm.rank} is missing in {folder}. With another number of ranks, "
                "load the model with from_pretrained, and start a new training. If DDP has saved "
                "it, copy the folder of rank 0 to every host"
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
    if layout == "files" and not is_sharded:
        savers = comm.collect(savers_of(found.peek(comm.rank)["optimizers"][0]))
        if other := {*savers} - {0, comm.size}:
            return _from_first(comm, folder, [], f"{folder} was saved by {max(other)} ranks")
    return Checkpoint(found.folder, layout)


def _require_one_run(comm: Communicator, folder: Path, *, is_latest: bool) -> None:
    """Raises CheckpointError unless the other disks fit rank 0's checkpoint. Collective."""
    own = [folder.parent / name for name in _names_in(folder.parent)]
    own = [it for it in own if (it / _STATE).is_file()]
    if is_latest:
        require_same_run(comm, folder, map(stamp_in, own))
    names = comm.collect([folder.name, _best(folder)])
    # If the names differ, the caller says so.
    for name in filter(None, names[0]) if len({name for name, _ in names}) == 1 else ():
        path = folder.with_name(name).absolute()
        require_same_stamp(comm, path, stamp_in(path) if (path / _STATE).is_file() else None)
    if not is_latest:
        return
    # A checkpoint with the file of rank 0 on another disk is from a job without this rank 0.
    led = {it.name: run_of(stamp_in(it)) for it in own if rank_file(it, 0).is_file()}
    first, *others = comm.collect(led)
    for rank, theirs in enumerate(others, 1):
        for name, run in reversed(theirs.items()):
            is_later = name not in first and _step_of(name) > _step_of(folder.name)
            if is_later and run and run == first.get(folder.name):
                raise CheckpointError(
                    f"rank 0 has {folder}, but the host of rank {rank} has continued this run to "
                    f"{folder.with_name(name)}: move that folder to the host of rank 0, or pass "
                    "the one that you want as resume_from_checkpoint on all hosts"
                )


def prepare_folder(comm: Communicator, folder: Path) -> bool:
    """Makes a checkpoint's folder; returns whether this rank is the first on its disk. Collective.

    ``Trainer`` overwrites a checkpoint of this name. Other disks do so only if theirs is the same.
    """
    is_first = disks_of(folder.parent, comm)[comm.rank] == comm.rank
    own = stamp_in(folder) if (folder / _STATE).is_file() else None
    overwritten = comm.collect(own)[0]

    def make() -> None:
        if is_first and own not in (None, overwritten):
            aside = folder.with_name(f"set-aside-{folder.name}")
            set_aside(folder, aside)
            log.warning(f"rank {comm.rank} has renamed {folder} of another job to {aside}")

    on_all(comm, f"{folder} cannot be written", make)
    folder.mkdir(parents=True, exist_ok=True)
    return is_first


def follow_deletions(comm: Communicator, saved: Path, *, deletes: bool) -> None:
    """Deletes this run's earlier checkpoints that rank 0 no longer has. Collective."""
    kept = comm.collect(None if comm.rank else _names_in(saved.parent))[0]
    for name in {*_names_in(saved.parent)} - {*kept} if deletes else ():
        old = saved.with_name(name)
        is_own = run_of(stamp_in(old, old / _RECEIVED)) == run_of(stamp_in(saved))
        if is_own and _step_of(name) < _step_of(saved.name):
            shutil.rmtree(old, ignore_errors=True)


def _step_of(name: str) -> int:
    return int(name.partition("-")[2])


def _names_in(*places: Path) -> list[str]:
    """The names of the checkpoints in these folders, complete or not; the oldest comes first."""
    names = {it.name for place in places for it in place.glob("checkpoint-*")}
    return sorted((name for name in names if name.partition("-")[2].isdigit()), key=_step_of)


def _are_last_of_each_disk(comm: Communicator, given: object, parent: Path) -> bool:
    """Whether ranks differ only since each has called ``get_last_checkpoint``. Collective."""
    last = "".join(_names_in(parent)[-1:])
    if given and last:
        is_last = Path(str(given)).expanduser().resolve() == (parent / last).resolve()
    else:
        is_last = not (given or last)
    names = comm.collect(last if is_last else None, label="resume_from_checkpoint")
    return None not in names and len({*names}) > 1


def _latest(comm: Communicator, parent: Path, *, is_sharded: bool) -> Path:
    names = _names_in(parent, parent / f"rank-{comm.rank}")
    complete = comm.collect([name for name in names if _of_rank(parent / name, comm.rank)])
    common, of_first = set.intersection(*map(set, complete)), complete[0]
    # A job that is killed while it saves leaves at most one checkpoint that only some disks have.
    is_ahead = bool(of_first) and common.isdisjoint(of_first[-2:])
    if is_ahead and not is_sharded and _new_ranks(comm, parent / of_first[-1]):
        return parent / str(of_first[-1])
    if not of_first and (others := [rank for rank, own in enumerate(complete) if own]):
        raise NoCheckpoint(
            f"resume_from_checkpoint needs a checkpoint of rank 0, got none in {parent} on its "
            f"host, but {complete[others[0]][-1]} on that of rank {others[0]}: move that folder to "
            f"the host of rank 0, and rename its {rank_file(parent, others[0]).name} to "
            f"{rank_file(parent, 0).name}"
        )
    if not common:
        raise NoCheckpoint(
            f"resume_from_checkpoint=True needs a checkpoint with the state of all {comm.size} "
            f"ranks, got none in {parent}"
        )
    return parent / str(max(common, key=_step_of))


def _new_ranks(comm: Communicator, folder: Path) -> list[int]:
    """The ranks on other disks that lack a checkpoint of which rank 0 has its state. Collective."""
    own = _of_rank(folder, comm.rank)
    found = comm.collect([own and own.layout, rank_file(folder, 0).is_file()])
    lacking = [
        rank for rank, (layout, sees_first) in enumerate(found) if not (layout or sees_first)
    ]
    return lacking if found[0][0] == "files" else []


def _from_first(comm: Communicator, folder: Path, lacking: Sequence[int], why: str) -> Checkpoint:
    """Gives all ranks the state of rank 0, and the lacking ones its model. Collective."""
    comm.agree(folder.name, "checkpoints")
    state = state_of_first(comm, lambda: without_own_part(_load(folder, 0, mmap=False)), why)
    own = folder / _RECEIVED if comm.rank in lacking else folder
    if lacking:
        _send_model(comm, folder, own, lacking, with_state=True)
        # ``load_best_model_at_end`` loads it on every rank.
        best = comm.collect(_best(folder) if comm.rank == 0 else None)[0]
        if best and (without := _without_model(comm, folder.with_name(best))):
            _send_model(comm, folder.with_name(best), folder.with_name(best), without)
    return Checkpoint(own, "files", [state])


def _best(folder: Path) -> str:
    """The name of the best checkpoint so far; empty if there is none."""
    with suppress(OSError, ValueError):
        name = Path(
            json.loads((folder / _STATE).read_text()).get("best_model_checkpoint") or ""
        ).name
        if name and folder.with_name(name).is_dir():
            return name
    return ""


def _without_model(comm: Communicator, folder: Path) -> list[int]:
    """The ranks that have no complete checkpoint in this folder. Collective."""
    found = comm.collect((folder / _STATE).is_file())
    return [rank for rank, has in enumerate(found) if rank and not has]


def _send_model(
    comm: Communicator,
    source: Path,
    target: Path,
    ranks: Sequence[int],
    *,
    with_state: bool = False,
) -> None:
    """Copies rank 0's model files from ``source`` to ``target`` of some ranks. Collective."""

    def listed() -> list[tuple[str, int]]:
        if comm.rank:
            return []
        weights = [*source.rglob("*.safetensors")]
        if not weights:
            raise ValueError("its model is not in safetensors: copy the folder to the other hosts")
        others = [it for it in source.rglob("*.json") if with_state or it.name != _STATE]
        files = [it for it in sorted([*weights, *others]) if _RECEIVED not in it.parts[-3:]]
        return [(str(it.relative_to(source)), it.stat().st_size) for it in files]

    what = f"{source} cannot be sent"
    hosts = ([rank for rank in host if rank in ranks] for host in comm.topology.hosts)
    writers = [host[0] for host in hosts if host]
    for name, nbytes in on_all(comm, what, listed)[0]:
        # New hosts may share a disk.
        path = target / name
        unfinished = path.with_name(f"{path.name}.part-{comm.rank}")
        on_all(comm, what, partial(_create, unfinished) if comm.rank in writers else lambda: None)
        read = partial(read_piece, source / name)
        send_bytes(comm, 0, writers, nbytes, read, partial(_append, unfinished))
        if comm.rank in writers:
            unfinished.replace(path)
    comm.barrier()


def _create(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"")


def _append(path: Path, data: bytes) -> None:
    with path.open("ab") as file:
        file.write(data)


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
