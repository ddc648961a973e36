"""The folder of a job's checkpoints. Each checkpoint is a folder in it, named when complete.

    runs/a/step-000000120/manifest.json
                          rank-00000.safetensors …
           step-000000150.set-aside/…

The highest step is always the last saved: a run that continues from an earlier checkpoint, or from
none, renames the later ones to ``.set-aside`` when it first saves. A run deletes only checkpoints
that it continues.

A checkpoint is written to a hidden folder, which is then renamed. If a job is killed, the next one
that saves here removes its hidden folders.

If hosts do not share the folder, each has the manifest and the files of its own ranks. No disk
renames anything until all have both. From then on the checkpoint counts, also where it is still
*pending* under its hidden name: ``load`` finds it there, and the next save gives it its name. So a
kill never leaves the disks without a complete checkpoint.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any
from uuid import uuid4

from localsgd.checks.folder_lock import FolderLock, folder_at
from localsgd.comm.communicator import Communicator, Json
from localsgd.comm.support.log import log
from localsgd.operations.checkpoint.files import MANIFEST, Manifest, digest_of, name_of, sync_folder
from localsgd.operations.checkpoint.identity import training_of
from localsgd.operations.checkpoint.lineage import History, Lineage, advanced, branched, merged
from localsgd.operations.checkpoint.rank_files import RankFile, write
from localsgd.operations.checkpoint.restart_marks import record
from localsgd.store.tree import Arrays

_NAME = re.compile(r"step-(\d{9,})")
_UNFINISHED, _GONE, _REPLACED = ".unfinished-", ".gone-", ".replaced-"
_SET_ASIDE = ".set-aside"
# A save reads so many of the newest manifests again, in case one has been damaged.
_ALWAYS_READ = 3
# Errors reach other ranks as text.
_NO_ROOM = (os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT))


class CheckpointError(RuntimeError):
    """A checkpoint could not be written or read; the message names the rank and the cause."""


@dataclass(frozen=True)
class Pending:
    """A checkpoint of separate disks that has its manifest on this one, but not yet its name."""

    path: Path
    manifest: Manifest


class CheckpointFolder:
    """A folder of checkpoints; of the ranks that share it, the first makes and removes them.

    Args:
        path: resolved now, so later changes of the working folder or of links have no effect.
        parts: the objects that are saved. It continues the run of an earlier object with these.
    """

    def __init__(self, path: str | os.PathLike[str], parts: Iterable[object] = ()) -> None:
        if "://" in os.fspath(path):
            raise ValueError(f"folder must be in a file system, got the URL {path}")
        self.path = folder_at(path)
        self._lock = FolderLock(self.path / ".lock")
        self._has_named_others = False
        # By step. While this job has the lock, no other one replaces a checkpoint.
        self._lineages: dict[int, Lineage] = {}
        # That of the checkpoint which this object has last saved or loaded.
        self._history: History = {}
        self._last_histories = training_of(parts).histories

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
        self._lineages = {}
        self.remove_leftovers()
        for left in [*self.path.glob(f"{_REPLACED}*")]:
            path = self.path / left.name.removeprefix(_REPLACED)
            if os.path.lexists(path):
                _remove(left)
            else:
                left.rename(path)

    def remove_leftovers(self) -> None:
        """Removes what killed and failed saves have left; no other job may be saving."""
        for left in [*self.path.glob(".*")]:
            if left.name.startswith((_UNFINISHED, _GONE, ".lock-")) and _pending_at(left) is None:
                _remove(left)

    def release(self) -> None:
        """Unlocks the folder for other jobs."""
        self._lock.release()

    def steps(self) -> list[int]:
        """The steps of all complete checkpoints, the newest first."""
        if not self.path.is_dir():
            return []
        names = {name.removeprefix(_REPLACED) for name in os.listdir(self.path)}
        found = (_NAME.fullmatch(name) for name in names)
        return sorted((int(match[1]) for match in found if match), reverse=True)

    def at(self, step: int) -> Path:
        """The path of the checkpoint of a step."""
        path = self.path / _name_of(step)
        replaced = self.path / f"{_REPLACED}{path.name}"
        return replaced if replaced.exists() and not path.exists() else path

    def paths(self, pending: Pending | None = None) -> dict[int, Path]:
        """The checkpoints by step, the newest first, as they are once ``pending`` has its name."""
        paths = {step: self.at(step) for step in self.steps()}
        if pending is None:
            return paths
        newest = pending.manifest.step
        earlier = {step: path for step, path in paths.items() if step < newest}
        return {newest: pending.path, **earlier}

    def lineages(self) -> dict[int, Lineage]:
        """Those of the checkpoints whose manifest can be read, by step, the newest first."""
        steps = self.steps()
        known = {
            step: self._lineages[step] for step in steps[_ALWAYS_READ:] if step in self._lineages
        }
        unknown = {step: self.at(step) for step in steps if step not in known}
        known |= {step: manifest.lineage for step, manifest in manifests_in(unknown).items()}
        self._lineages = {step: known[step] for step in steps if step in known}
        return self._lineages

    def complete_pending(self, comm: Communicator) -> Pending | None:
        """This disk's pending checkpoint, if each of its files is on some disk. Collective."""
        pending = self._pending() if comm.local_rank == 0 else None
        found = comm.collect(pending and [pending.path.name, _version(pending.manifest)])
        if not any(found):
            return None
        # Other disks may have given it its name already.
        paths = self.paths(pending) if comm.local_rank == 0 else {}
        files = [
            [_version(manifest), ranks_in(paths[step], manifest)]
            for step, manifest in manifests_in(paths).items()
        ]
        files_by_rank = comm.collect(files)
        name, version = found[comm.topology.neighbours(comm.rank)[0]] or ("", "")
        pending = _pending_at(self.path / name) if name else None
        present = {rank for files in files_by_rank for rank in dict(files).get(version, ())}
        return pending if pending and len(present) == len(pending.manifest.files) else None

    def continue_from(self, manifest: Manifest, *, is_whole: bool) -> None:
        """Lets the next checkpoint continue one that was loaded.

        Args:
            is_whole: whether all its parts were loaded. If not, the program may only evaluate it,
                so other objects for this folder stay with the run that they have.
        """
        self._history = branched(manifest.lineage.history, manifest.step)
        if is_whole or self.path not in self._last_histories:
            self._last_histories[self.path] = self._history

    def record_step(self, step: int) -> None:
        """A training that is before its objects' last checkpoint has started over."""
        last = None if self._history else self._last_histories.get(self.path)
        if last and step < Lineage(last).step:
            self._last_histories.pop(self.path, None)

    def with_lineage(self, comm: Communicator, manifest: Manifest, *, has_joined: bool) -> Manifest:
        """The manifest of the next checkpoint; first deals with a pending one. Collective.

        Args:
            has_joined: whether this rank has its state from the job that saved here last.
        """
        step, complete = manifest.step, self.complete_pending(comm)
        is_first = comm.rank in (manifest.disks or (0,))

        def offered() -> Json:
            given_up = self._settle(complete) if is_first else []
            here = [*self.lineages().values()] if is_first else []
            before = self._history or self._inherited(here, step, has_joined=has_joined)
            known = [*here, *given_up]
            seen = merged(part for each in known for part in (each.history, each.superseded))
            return [bool(self._history), [*before.items()], seen]

        found = on_all(comm, _not_written(step), offered)
        own = [dict(history) for is_own, history, _ in found if is_own]
        inherited = [dict(history) for _, history, _ in found if history]
        is_one_run = len({Lineage(history).run for history in inherited}) == 1
        before = own[0] if own else inherited[0] if is_one_run else {}
        self._history = dict(comm.collect([*advanced(before, step).items()])[0])
        self._last_histories[self.path] = self._history
        superseded = merged(seen for _, _, seen in found)
        return replace(manifest, history=self._history, superseded=superseded)

    def _inherited(self, here: list[Lineage], step: int, *, has_joined: bool) -> History:
        """What an object continues that has neither saved nor loaded; empty for a new run."""
        if has_joined and here:
            return branched(here[0].history, here[0].step)
        last = self._last_histories.get(self.path, {})
        is_here = any(lineage.is_in(last) for lineage in here)
        return last if is_here and step >= Lineage(last).step else {}

    def _pending(self) -> Pending | None:
        """There is at most one, since each save begins with ``_settle``."""
        names = os.listdir(self.path) if self.path.is_dir() else []
        found = (_pending_at(self.path / name) for name in names if name.startswith(_UNFINISHED))
        return next(filter(None, found), None)

    def _settle(self, complete: Pending | None) -> list[Lineage]:
        """Names a pending checkpoint if it is complete; otherwise removes and returns it."""
        self.claim()
        if complete is not None:
            self._commit(complete.path, complete.manifest, None)
        elif (pending := self._pending()) is not None:
            discard(pending.path)
            return [pending.manifest.lineage]
        return []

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

        If a disk is full, it makes room and tries again.

        Args:
            manifest: describes the checkpoint and its disks, still without files.
            reached: the step that this run has last saved or loaded; None before.
            keep: the number of complete checkpoints to keep.

        Raises:
            CheckpointError: on every rank, if it cannot be written; earlier ones are unaffected.
        """
        try:
            self._write(comm, manifest, value, arrays, reached, keep)
        except CheckpointError as error:
            if not lacks_room(str(error)):
                raise
            self._make_room(comm, manifest, keep)
            self._write(comm, manifest, value, arrays, reached, keep)

    def _make_room(self, comm: Communicator, manifest: Manifest, keep: int) -> None:
        """Removes leftovers, and the checkpoints that this one would replace. Collective.

        The newest checkpoint whose files are all on the disks stays, and so do later ones.
        """
        is_first = comm.rank in (manifest.disks or (0,))
        what = _not_written(manifest.step)
        complete = self.complete_pending(comm)

        def listed() -> Json:
            if not is_first:
                return []
            self._settle(complete)
            self.remove_leftovers()
            return [
                [step, _version(kept), len(kept.files), _ranks_with_size(self.at(step), kept)]
                for step, kept in manifests_in(self.paths()).items()
                if kept.lineage.is_in(manifest.history)
            ]

        missing: dict[tuple[int, str], set[int]] = {}
        for of_disk in on_all(comm, what, listed):
            for step, version, size, ranks in of_disk:
                missing.setdefault((step, version), set(range(size))).difference_update(ranks)
        whole = max((step for (step, _), ranks in missing.items() if not ranks), default=0)

        def removed() -> None:
            for old in self._own_steps(manifest.history)[keep - 1 :] if is_first else ():
                if old < whole:
                    discard(self.at(old))

        on_all(comm, what, removed)

    def _write(
        self,
        comm: Communicator,
        manifest: Manifest,
        value: Any,
        arrays: Arrays,
        reached: int | None,
        keep: int,
    ) -> None:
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

        def sealed() -> None:
            if first:
                self._seal(unfinished, manifest, disk)

        def committed() -> None:
            if first:
                self._commit(unfinished, manifest, reached)
            if comm.rank == 0:
                record("saved", step, self.path)

        def pruned() -> None:
            if first:
                self._prune(manifest.history, keep)

        def completed() -> None:
            sealed()
            committed()
            pruned()

        try:
            files = tuple(RankFile(*entry) for entry in on_all(comm, what, written))
            manifest = replace(manifest, files=files)
            on_all(comm, what, sealed if manifest.disks else completed)
        except CheckpointError:
            _remove(unfinished)
            raise
        except BaseException:
            # If a rank was lost, others may not know yet, and be completing the checkpoint.
            if first and _pending_at(unfinished) is None:
                _remove(unfinished)
            raise
        if manifest.disks:
            on_all(comm, what, committed)
            on_all(comm, what, pruned)

    def _own_steps(self, history: History) -> list[int]:
        """The checkpoints that are certain to be in this history, the newest first."""
        lineages = self.lineages().items()
        return [step for step, lineage in lineages if lineage.is_known and lineage.is_in(history)]

    def _prune(self, history: History, keep: int) -> None:
        """Removes the older checkpoints that are certain to be in this history."""
        own = self._own_steps(history)
        others = sorted(set(self.steps()[keep:]) - set(own), reverse=True)
        for old in own[keep:]:
            # The next job removes what cannot be removed now.
            with suppress(OSError):
                discard(self.at(old))
        if others and not self._has_named_others:
            self._has_named_others = True
            log.warning(
                f"keep={keep} does not delete {self.at(others[0])} and other checkpoints that "
                "another run or an earlier release wrote: remove them when you no longer need them"
            )

    def _seal(self, unfinished: Path, manifest: Manifest, disk: int) -> None:
        """Checks that this disk has the files of its ranks, and writes the manifest."""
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
        if manifest.disks:
            # Other disks will rely on the hidden name.
            sync_folder(self.path)

    def _commit(self, unfinished: Path, manifest: Manifest, reached: int | None) -> None:
        """Renames a complete checkpoint to its final name.

        Later checkpoints, and those of this run that it does not continue, are set aside.
        """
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
        abandoned = sorted({*left_behind, *(old for old in self.steps() if old >= first)})
        for old in abandoned:
            set_aside(self.at(old), self.path / f"{_name_of(old)}{_SET_ASIDE}")
        replaced = self.path / f"{_REPLACED}{path.name}"
        if os.path.lexists(path):
            discard(replaced)
            path.rename(replaced)
        unfinished.rename(path)
        sync_folder(self.path)
        discard(replaced)
        if abandoned:
            log.warning(
                f"set aside the checkpoints of step {', '.join(map(str, abandoned))} in "
                f"{self.path}, from which this run does not continue: they are now named "
                "step-….set-aside"
            )


def lacks_room(problem: str) -> bool:
    """Whether the text of an error says that a disk is full."""
    return any(text in problem for text in _NO_ROOM)


def discard(path: Path) -> None:
    """Hides a folder, then removes it, so that it is never visible in part."""
    if os.path.lexists(path):
        gone = path.with_name(f"{_GONE}{path.name}-{uuid4().hex[:8]}")
        path.rename(gone)
        _remove(gone)


def manifests_in(paths: Mapping[int, Path]) -> dict[int, Manifest]:
    """The manifests of those checkpoints that have one that can be read, by step."""
    manifests = {}
    for step, path in paths.items():
        with suppress(OSError, ValueError):
            if (manifest := Manifest.read(path)).step == step:
                manifests[step] = manifest
    return manifests


def ranks_in(path: Path, manifest: Manifest) -> list[int]:
    """The ranks whose files of a checkpoint are on this disk."""
    return [rank for rank in range(len(manifest.files)) if os.path.exists(path / name_of(rank))]


def _ranks_with_size(path: Path, manifest: Manifest) -> list[int]:
    """As ``ranks_in``, without the files that have another length than the manifest says."""
    return [
        rank
        for rank in ranks_in(path, manifest)
        if (path / name_of(rank)).stat().st_size == manifest.files[rank].nbytes
    ]


def _pending_at(path: Path) -> Pending | None:
    with suppress(OSError, ValueError):
        if path.name.startswith(_UNFINISHED) and (manifest := Manifest.read(path)).disks:
            return Pending(path, manifest)
    return None


def _version(manifest: Manifest) -> str:
    return digest_of(manifest.text())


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
