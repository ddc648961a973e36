"""The folder of a job's checkpoints. Each checkpoint is a folder in it, named when complete.

    runs/a/step-000000120/manifest.json
                          rank-00000.safetensors …
           step-000000150.set-aside/…

The highest step is always the last saved: a run that continues from an earlier checkpoint, or from
none, renames the later ones to ``.set-aside`` when it first saves. A run deletes only checkpoints
that it continues.

A checkpoint is written to a hidden folder, which is then renamed. If a job is killed, the next one
that saves here removes its hidden folders.

If hosts do not share the folder, each has the manifest and the files of its own ranks.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any
from uuid import uuid4

from localsgd.checkpoint.files import MANIFEST, Manifest, RankFile, name_of, sync_folder, write
from localsgd.checkpoint.lineage import History, Lineage, advanced, branched, merged
from localsgd.comm.contract import Communicator, Json
from localsgd.comm.log import log
from localsgd.folder_lock import FolderLock, folder_at
from localsgd.store.tree import Arrays

_NAME = re.compile(r"step-(\d{9,})")
_UNFINISHED, _GONE, _REPLACED = ".unfinished-", ".gone-", ".replaced-"
_SET_ASIDE = ".set-aside"


class CheckpointError(RuntimeError):
    """A checkpoint could not be written or read; the message names the rank and the cause."""


class CheckpointFolder:
    """A folder of checkpoints; of the ranks that share it, the first makes and removes them.

    Args:
        path: resolved now, so later changes of the working folder or of links have no effect.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        if "://" in os.fspath(path):
            raise ValueError(f"folder must be in a file system, got the URL {path}")
        self.path = folder_at(path)
        self._lock = FolderLock(self.path / ".lock")
        self._has_named_others = False

    def prepare(self) -> bool:
        """Makes the folder if it does not exist.

        Returns:
            Whether no other job writes to it, if that is certain without waiting.
        """
        self.path.mkdir(parents=True, exist_ok=True)
        if _is_checkpoint(self.path):
            raise ValueError(
                f"folder must be the parent folder, {self.path.parent}, got a single checkpoint, "
                f"{self.path}"
            )
        return self._lock.is_free()

    def claim(self) -> None:
        """Locks the folder for this job, and removes incomplete checkpoints of killed jobs."""
        self.path.mkdir(parents=True, exist_ok=True)
        if not self._lock.take():
            return
        for left in self.path.iterdir():
            if left.name.startswith((_UNFINISHED, _GONE, ".lock-")):
                _remove(left)
            elif left.name.startswith(_REPLACED):
                path = self.path / left.name.removeprefix(_REPLACED)
                if os.path.lexists(path):
                    _remove(left)
                else:
                    left.rename(path)

    def release(self) -> None:
        """Unlocks the folder for other jobs."""
        self._lock.release()

    def steps(self) -> list[int]:
        """The steps of all complete checkpoints, the newest first."""
        if not self.path.is_dir():
            return []
        names = {entry.name.removeprefix(_REPLACED) for entry in self.path.iterdir()}
        found = (_NAME.fullmatch(name) for name in names)
        return sorted((int(match[1]) for match in found if match), reverse=True)

    def at(self, step: int) -> Path:
        """The path of the checkpoint of a step."""
        path = self.path / _name_of(step)
        replaced = self.path / f"{_REPLACED}{path.name}"
        return replaced if replaced.exists() and not path.exists() else path

    def lineages(self) -> dict[int, Lineage]:
        """Those of the checkpoints whose manifest can be read, by step, the newest first."""
        found = {}
        for step in self.steps():
            with suppress(OSError, ValueError):
                if (manifest := Manifest.read(self.at(step))).step == step:
                    found[step] = manifest.lineage
        return found

    def with_lineage(
        self, comm: Communicator, manifest: Manifest, history: History, *, has_joined: bool
    ) -> Manifest:
        """The manifest of the checkpoint that follows a history. Collective.

        Args:
            has_joined: whether this rank has its state from the job that saved here last.
        """

        def offered() -> Json:
            here = [*self.lineages().values()] if comm.local_rank == 0 else []
            before = history
            if has_joined and here and not history:
                before = branched(here[0].history, here[0].step)
            seen = merged(each for it in here for each in (it.history, it.superseded))
            return [bool(history), [*advanced(before, manifest.step).items()], seen]

        found = on_all(comm, _not_written(manifest.step), offered)
        _, chosen, _ = max(found, key=lambda it: bool(it[0]))
        return replace(manifest, history=dict(chosen), superseded=merged(it[2] for it in found))

    def misnamed(self) -> list[str]:
        """The names of checkpoints that are ignored because they were renamed or set aside."""
        names = sorted(path.parent.name for path in self.path.glob(f"[!.]*/{MANIFEST}"))
        return [
            name for name in names if _is_checkpoint(self.path / name) and not _NAME.fullmatch(name)
        ]

    def write(
        self,
        comm: Communicator,
        manifest: Manifest,
        value: Any,
        arrays: Arrays,
        reached: int | None,
        keep: int,
    ) -> None:
        """Writes the ``flattened`` states of all ranks, and removes old checkpoints. Collective.

        Args:
            manifest: describes the checkpoint and its disks, still without files.
            reached: the step that this run has last saved or loaded; None before.
            keep: the number of complete checkpoints to keep.

        Raises:
            CheckpointError: on every rank, if it cannot be written; earlier ones are unaffected.
        """
        step, disk = manifest.step, manifest.disks[comm.rank] if manifest.disks else 0
        first = comm.rank == disk
        what = _not_written(step)

        def begun() -> str:
            if first:
                self.claim()
                (self.path / hidden).mkdir()
            return hidden

        hidden = f"{_UNFINISHED}{_name_of(step)}-{uuid4().hex[:8]}"
        unfinished = self.path / on_all(comm, what, begun)[disk]

        def written() -> Json:
            # NFS may have cached that the folder does not exist, until it is asked to make it.
            unfinished.mkdir(parents=True, exist_ok=True)
            file = write(unfinished / name_of(comm.rank), value, arrays)
            return [file.nbytes, file.digest]

        def committed() -> None:
            if first:
                self._commit(unfinished, replace(manifest, files=files), reached, disk)
            if not manifest.disks:
                pruned()

        def pruned() -> None:
            if first:
                self._prune(manifest.history, keep)

        try:
            files = tuple(RankFile(*entry) for entry in on_all(comm, what, written))
            on_all(comm, what, committed)
            if manifest.disks:
                # Until all disks have this checkpoint, the previous one is the last complete one.
                on_all(comm, what, pruned)
        except BaseException as error:
            # If a rank was lost, rank 0 may not know yet, and be completing the checkpoint.
            if first or isinstance(error, CheckpointError):
                _remove(unfinished)
            raise

    def _prune(self, history: History, keep: int) -> None:
        """Removes the older checkpoints that are certain to be in this history."""
        own = [at for at, it in self.lineages().items() if it.is_known and it.is_in(history)]
        others = [step for step in self.steps()[keep:] if step not in own]
        for old in own[keep:]:
            # The next job removes what cannot be removed now.
            with suppress(OSError):
                self._discard(self.at(old))
        if others and not self._has_named_others:
            self._has_named_others = True
            log.warning(
                f"keep={keep} does not delete {self.at(others[0])} and other checkpoints that "
                "another run or an earlier release wrote: remove them when you no longer need them"
            )

    def _commit(self, unfinished: Path, manifest: Manifest, reached: int | None, disk: int) -> None:
        """Writes the manifest, and renames the complete checkpoint to its final name.

        Later checkpoints, and those of this run that it does not continue, are set aside.
        """
        self.claim()
        for rank, file in enumerate(manifest.files):
            found = unfinished / name_of(rank)
            is_here = not manifest.disks or manifest.disks[rank] == disk
            if is_here and (not found.exists() or found.stat().st_size != file.nbytes):
                raise OSError(f"cannot find {found}, which rank {rank} has written")
        with (unfinished / MANIFEST).open("w") as out:
            out.write(manifest.text())
            out.flush()
            os.fsync(out.fileno())
        sync_folder(unfinished)
        step = manifest.step
        path = self.path / _name_of(step)
        # If this run saves a step again, it replaces the checkpoint instead.
        first = step if reached is None or step < reached else reached + 1
        left_behind = [
            old
            for old, it in self.lineages().items()
            if not it.is_in(manifest.history) and (it.run in manifest.history or old == step)
        ]
        # Set the newest aside last: if the job is killed here, the next one continues from it.
        abandoned = [old for old in sorted(self.steps()) if old >= first or old in left_behind]
        for old in abandoned:
            set_aside(self.at(old), self.path / f"{_name_of(old)}{_SET_ASIDE}")
        replaced = self.path / f"{_REPLACED}{path.name}"
        if os.path.lexists(path):
            self._discard(replaced)
            path.rename(replaced)
        unfinished.rename(path)
        sync_folder(self.path)
        self._discard(replaced)
        if "LOCALSGD_RESTART" in os.environ and disk == 0:
            # Tells the launcher, which may be on another host.
            log.info(f"saved step {step}")
        if abandoned:
            log.warning(
                f"set aside the checkpoints of step {', '.join(map(str, abandoned))} in "
                f"{self.path}, from which this run does not continue: they are now named "
                "step-….set-aside"
            )

    def _discard(self, path: Path) -> None:
        """Hides a folder, then removes it, so that it is never visible in part."""
        if os.path.lexists(path):
            gone = self.path / f"{_GONE}{path.name}-{uuid4().hex[:8]}"
            path.rename(gone)
            _remove(gone)


def set_aside(path: Path, aside: Path) -> None:
    """Renames a checkpoint; one that has the new name already gets a number."""
    if os.path.lexists(aside):
        names = (f"{aside}-{number}" for number in count(1))
        aside.rename(next(name for name in names if not os.path.lexists(name)))
    path.rename(aside)


def _not_written(step: int) -> str:
    return f"the checkpoint of step {step} could not be written (earlier ones are unaffected)"


def _name_of(step: int) -> str:
    return f"step-{step:09d}"


def _is_checkpoint(path: Path) -> bool:
    return (path / MANIFEST).exists() and (path / name_of(0)).exists()


def _remove(path: Path) -> None:
    """Removes a folder, a file or a link, as far as possible."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        with suppress(OSError):
            path.unlink()


def on_all(comm: Communicator, what: str, work: Callable[[], Json]) -> list[Json]:
    """Runs ``work`` on every rank, and returns all results. Collective.

    Raises:
        CheckpointError: on every rank, if it fails on one.
    """
    gave, problem = None, ""
    try:
        gave = work()
    except Exception as error:
        problem = f"{type(error).__name__}: {error}"
    found = comm.collect([gave, problem])
    for rank, (_, text) in enumerate(found):
        if text:
            raise CheckpointError(f"{what}: rank {rank}: {text}")
    return [one for one, _ in found]
