"""Saves the checkpoints of transformers' ``Trainer`` on each disk, so that a kill harms none.

``Trainer`` writes ``trainer_state.json`` last, and only after all ranks have written everything
else. A checkpoint that it is about to overwrite is kept as ``_replaced-checkpoint-10`` until all
disks have the new one. ``recover`` finishes or undoes what a killed job has left.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

from localsgd.comm import Communicator
from localsgd.comm.support.log import log
from localsgd.frameworks.stamps import new_stamp, run_of, stamp_in, write_stamp
from localsgd.operations.checkpoint.disks import disks_of
from localsgd.operations.checkpoint.folder import discard, on_all, set_aside

STATE = "trainer_state.json"
RECEIVED = "from-rank-0"
# ``push_to_hub`` leaves out names that begin with an underscore.
_REPLACED = "_replaced-"


def rank_file(folder: Path, rank: int) -> Path:
    """The file with the state of a rank."""
    return folder / f"localsgd_rank_{rank}.pt"


def is_finished(folder: Path) -> bool:
    """Whether ``Trainer`` has written the last file of a checkpoint."""
    with suppress(OSError):
        return (folder / STATE).stat().st_size > 0
    return False


def finished_stamp(folder: Path) -> str | None:
    """The stamp of a checkpoint; None if it is not finished."""
    return stamp_in(folder) if is_finished(folder) else None


def step_of(name: str) -> int:
    return int(name.partition("-")[2])


def names_in(*places: Path) -> list[str]:
    """The names of the checkpoints in these folders, complete or not; the oldest comes first."""
    names = {path.name for place in places for path in place.glob("checkpoint-*")}
    return sorted((name for name in names if name.partition("-")[2].isdigit()), key=step_of)


def replaced_in(parent: Path) -> list[str]:
    """The names of the checkpoints that a killed job was overwriting."""
    return [path.name.removeprefix(_REPLACED) for path in parent.glob(f"{_REPLACED}checkpoint-*")]


def prepare_folder(comm: Communicator, folder: Path, continued: str | None) -> tuple[str, bool]:
    """Makes and stamps a checkpoint's folder. Collective.

    ``Trainer`` overwrites a checkpoint of this name. Other disks do so only if theirs is the same.

    Args:
        continued: as in ``new_stamp``.

    Returns:
        The stamp, and whether this rank is the first on its disk.
    """
    if any(comm.collect(replaced_in(folder.parent))):
        recover(comm, folder.parent)
    is_first = disks_of(folder.parent, comm)[comm.rank] == comm.rank
    own = finished_stamp(folder)
    overwritten = comm.collect(own)[0]

    def make_room() -> None:
        if own not in (None, overwritten):
            aside = folder.with_name(f"set-aside-{folder.name}")
            set_aside(folder, aside)
            log.warning(f"rank {comm.rank} has renamed {folder} of another job to {aside}")
        folder.mkdir(parents=True, exist_ok=True)
        if overwritten is not None:
            # Even if it is empty, so that this disk also undoes an interrupted save.
            folder.rename(_replaced(folder))
            folder.mkdir()

    on_all(comm, f"{folder} cannot be written", make_room if is_first else lambda: None)
    folder.mkdir(parents=True, exist_ok=True)
    stamp = new_stamp(comm, continued, folder.parent)
    if is_first:
        write_stamp(folder, stamp)
    return stamp, is_first


def finish_folder(comm: Communicator, saved: Path, *, is_first: bool, deletes: bool) -> None:
    """Removes what a checkpoint has replaced, once all disks have it. Collective.

    Args:
        deletes: whether to delete this run's earlier checkpoints that rank 0 no longer has.
    """
    kept = comm.collect(None if comm.rank else names_in(saved.parent))[0]
    if is_first:
        _drop_replaced(saved)
    for name in {*names_in(saved.parent)} - {*kept} if deletes else ():
        old = saved.with_name(name)
        is_own = run_of(stamp_in(old, old / RECEIVED)) == run_of(stamp_in(saved))
        if is_own and step_of(name) < step_of(saved.name):
            with suppress(OSError):
                discard(old)


def recover(comm: Communicator, parent: Path) -> None:
    """Finishes a save that rank 0 had finished before a kill, or else undoes it. Collective."""
    folders = [parent / name for name in names_in(parent)]
    stamps = comm.collect({folder.name: finished_stamp(folder) for folder in folders})[0]
    unfinished = [
        folder.name
        for folder in folders
        if stamps.get(folder.name)
        and stamps[folder.name] == stamp_in(folder)
        and rank_file(folder, comm.rank).is_file()
        and not is_finished(folder)
    ]
    for name in sorted({name for names in comm.collect(unfinished) for name in names}):
        path = parent / name / STATE
        what = f"{path} cannot be sent"
        text = on_all(comm, what, path.read_text if comm.rank == 0 else lambda: "")[0]
        write = partial(_write_whole, path, text, comm.rank)
        on_all(comm, what, write if name in unfinished else lambda: None)
    _settle_replaced(comm, parent)
    # What ``discard`` was removing.
    for left in parent.glob(".gone-*checkpoint-*") if comm.local_rank == 0 else ():
        shutil.rmtree(left, ignore_errors=True)


def _write_whole(path: Path, text: str, rank: int) -> None:
    unfinished = path.with_name(f"{path.name}.part-{rank}")
    unfinished.write_text(text)
    unfinished.replace(path)


def _settle_replaced(comm: Communicator, parent: Path) -> None:
    """Brings back each replaced checkpoint, unless all disks have its successor. Collective."""
    own = replaced_in(parent)
    for name in sorted({name for names in comm.collect(own) for name in names}):
        folder = parent / name
        is_first = disks_of(parent, comm)[comm.rank] == comm.rank
        stamps = {*comm.collect(finished_stamp(folder))}
        is_complete = len(stamps) == 1 and None not in stamps
        settle = partial(_drop_replaced if is_complete else _restore_replaced, folder)
        what = f"{folder} cannot be repaired"
        on_all(comm, what, settle if is_first and name in own else lambda: None)


def _replaced(folder: Path) -> Path:
    return folder.with_name(f"{_REPLACED}{folder.name}")


def _restore_replaced(folder: Path) -> None:
    discard(folder)
    _replaced(folder).rename(folder)


def _drop_replaced(folder: Path) -> None:
    """Keeps the files that ``Trainer`` would not have overwritten, such as the user's own."""
    for old in _replaced(folder).glob("*") if folder.is_dir() else ():
        is_ours = old.name.startswith("localsgd_") or old.name == RECEIVED
        if not is_ours and not (folder / old.name).exists():
            shutil.move(old, folder / old.name)
    discard(_replaced(folder))
