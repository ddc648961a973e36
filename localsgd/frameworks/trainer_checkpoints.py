"""Where the ranks keep their state in the checkpoints of transformers' ``Trainer``.

``Trainer`` writes its usual checkpoint, and each rank adds a file, as in
``checkpoint-10/localsgd_rank_1.pt``. In the earlier layout, each rank but 0 had a whole checkpoint,
as ``rank-1/checkpoint-10``.

If a host with its own disk lacks the checkpoint, all ranks continue from the state of rank 0. That
host gets the model's files in ``checkpoint-10/from-rank-0``, and never a pickle.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch

from localsgd.checks import agreed
from localsgd.comm import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.comm.support.log import log
from localsgd.frameworks.first_state import savers_of, state_of_first, without_own_part
from localsgd.frameworks.stamps import (
    is_same_run,
    origin_at,
    origin_of,
    require_same_run,
    require_same_stamp,
    stamp_in,
)
from localsgd.frameworks.trainer_folders import (
    RECEIVED,
    STATE,
    finished_stamp,
    is_finished,
    names_in,
    rank_file,
    recover,
    replaced_in,
    step_of,
)
from localsgd.operations.checkpoint.disks import read_piece, send_bytes
from localsgd.operations.checkpoint.folder import CheckpointError, on_all

# "common" is a checkpoint without the ranks' own states, as from DDP or with ``save_only_model``.
Layout = Literal["files", "folders", "common"]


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
    recover(comm, Path(output_dir))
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
    if is_latest:
        # Even an unfinished checkpoint shows that a host has taken part in a run.
        paths = [folder.with_name(name) for name in names_in(folder.parent)]
        require_same_run(comm, folder, (stamp_in(path, path / RECEIVED) for path in paths))
    names = comm.collect([folder.name, _best(folder)])
    # If the names differ, the caller says so.
    for name in filter(None, names[0]) if len({name for name, _ in names}) == 1 else ():
        path = folder.with_name(name).absolute()
        require_same_stamp(comm, path, finished_stamp(path))
    if is_latest:
        _require_not_continued(comm, folder)


def _require_not_continued(comm: Communicator, folder: Path) -> None:
    """Raises CheckpointError if another host has continued the run without rank 0. Collective."""
    stamps = _stamps_in(folder.parent)
    led = [name for name in stamps if rank_file(folder.with_name(name), 0).is_file()]
    (first, _, here), *others = comm.collect([stamps, led, origin_at(folder.parent)])
    known = {here, *map(origin_of, first.values())} - {""}
    for rank, (theirs, led, _) in enumerate(others, 1) if folder.name in first else ():
        later = [
            name
            for name, stamp in theirs.items()
            if step_of(name) > step_of(folder.name)
            and stamp not in ("", first.get(name))
            and is_same_run(stamp, first[folder.name])
            and origin_of(stamp) not in known
        ]
        # A kill may leave one from a host that had another name then, but not rank 0's file.
        elsewhere = [name for name in later if origin_of(theirs[name])]
        if {*later} & {*led} or len(elsewhere) > 1 or first.keys() & elsewhere:
            raise CheckpointError(
                f"rank 0 has {folder}, but the host of rank {rank} has continued this run to "
                f"{folder.with_name(max(later, key=step_of))}: move that folder to the host of "
                "rank 0, or pass the one that you want as resume_from_checkpoint on all hosts"
            )


def _stamps_in(parent: Path) -> dict[str, str]:
    """Those of the finished checkpoints, by name."""
    names = [name for name in names_in(parent) if is_finished(parent / name)]
    return {name: stamp_in(parent / name) for name in names}


def _are_last_of_each_disk(comm: Communicator, given: object, parent: Path) -> bool:
    """Whether each rank has called ``get_last_checkpoint``, and that is no checkpoint of all.

    Collective.
    """
    last = "".join(names_in(parent)[-1:])
    if given and last:
        is_last = Path(str(given)).expanduser().resolve() == (parent / last).resolve()
    else:
        is_last = not (given or last)
    # One that was being overwritten may be later than the last by name.
    stamp = last and (None if replaced_in(parent) else finished_stamp(parent / last))
    own = [last, stamp] if is_last else None
    first, *others = comm.collect(own, label="resume_from_checkpoint")
    if None in (first, *others):
        return False
    name, stamp = first
    is_common = stamp is not None and all(theirs == first for theirs in others)
    if not is_common and name and comm.rank == 0:
        log.info(f"{parent / name} may be incomplete: resuming from the last complete checkpoint")
    return not is_common


def _latest(comm: Communicator, parent: Path, *, is_sharded: bool) -> Path:
    names = names_in(parent, parent / f"rank-{comm.rank}")
    complete = comm.collect([name for name in names if _of_rank(parent / name, comm.rank)])
    common, of_first = set.intersection(*map(set, complete)), complete[0]
    # A job of 0.4.0 that was killed may have overwritten a checkpoint on only some disks.
    first, *others = comm.collect(_stamps_in(parent))
    mixed = {
        name
        for theirs in others
        for name in first.keys() & theirs.keys()
        if theirs[name] != first[name] and is_same_run(theirs[name], first[name])
    }
    if not (common - mixed).isdisjoint(of_first[-2:]):
        common -= mixed
    # A job that is killed while it saves leaves at most one checkpoint that only some disks have.
    is_ahead = bool(of_first) and common.isdisjoint(of_first[-2:])
    if is_ahead and not is_sharded and _new_ranks(comm, parent / of_first[-1]):
        return parent / str(of_first[-1])
    if not of_first and (ranks := [rank for rank, own in enumerate(complete) if own]):
        raise NoCheckpoint(
            f"resume_from_checkpoint needs a checkpoint of rank 0, got none in {parent} on its "
            f"host, but {complete[ranks[0]][-1]} on that of rank {ranks[0]}: move that folder to "
            f"the host of rank 0, and rename its {rank_file(parent, ranks[0]).name} to "
            f"{rank_file(parent, 0).name}"
        )
    if not common:
        raise NoCheckpoint(
            f"resume_from_checkpoint=True needs a checkpoint with the state of all {comm.size} "
            f"ranks, got none in {parent}"
        )
    return parent / str(max(common, key=step_of))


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
    own = folder / RECEIVED if comm.rank in lacking else folder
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
            json.loads((folder / STATE).read_text()).get("best_model_checkpoint") or ""
        ).name
        if name and folder.with_name(name).is_dir():
            return name
    return ""


def _without_model(comm: Communicator, folder: Path) -> list[int]:
    """The ranks that have no complete checkpoint in this folder. Collective."""
    found = comm.collect(is_finished(folder))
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
        others = [it for it in source.rglob("*.json") if with_state or it.name != STATE]
        files = [it for it in sorted([*weights, *others]) if RECEIVED not in it.parts[-3:]]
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
        is_complete = rank_file(folder, rank).is_file() and is_finished(folder)
        return Checkpoint(folder, "files") if is_complete else None
    if rank and is_finished(earlier / folder.name):
        return Checkpoint(earlier / folder.name, "folders")
    lacks_folder = rank and earlier.is_dir() and (folder / "rng_state.pth").is_file()
    return Checkpoint(folder, "common") if is_finished(folder) and not lacks_folder else None
