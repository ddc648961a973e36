"""Finds and reads the newest checkpoint that is complete for all ranks.

If hosts have separate disks, a checkpoint is complete if each file is on one of them, and ranks get
the files that they lack over the network. If a disk is gone, the remaining files are used.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any

from localsgd.arrays.resizing import SavedStates
from localsgd.comm import Topology, Workers
from localsgd.comm.communicator import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.comm.groups.parts import Parts
from localsgd.comm.support.log import log
from localsgd.operations.checkpoint.disks import read_piece, send_bytes
from localsgd.operations.checkpoint.files import LaterFormat, Manifest, digest_of, name_of
from localsgd.operations.checkpoint.folder import (
    CheckpointError,
    CheckpointFolder,
    manifests_in,
    ranks_in,
)
from localsgd.operations.checkpoint.lineage import Disk, Lineage
from localsgd.operations.checkpoint.rank_files import MappedFile, check_file, read
from localsgd.operations.checkpoint.sections import weight_at


@dataclass(frozen=True)
class Found:
    """A checkpoint that was found.

    Attributes:
        manifest: its manifest.
        states: the state of each part, by name, from this rank's file. If another number of ranks
            saved it, from the file of the rank whose state this one continues.
        saved: the states of all ranks that saved it; None if number and topology are the same.
        lost: the saved ranks whose files no host has.
        problems: why newer checkpoints were skipped.
    """

    manifest: Manifest
    states: Mapping[str, Any]
    saved: SavedStates | None
    lost: Sequence[int] = ()
    problems: Sequence[str] = ()


class OtherWorkers(ValueError):
    """A checkpoint of workers that held the model in other parts."""


class _Unusable(Exception):
    """Raised on every rank for a checkpoint that must be skipped."""


@dataclass(frozen=True)
class _Located:
    """Where the files of a checkpoint are.

    Attributes:
        holders: for each file, a rank of every host that has it; None if all hosts have all.
    """

    manifest: Manifest
    holders: Sequence[Sequence[int]] | None = None

    @property
    def lost(self) -> list[int]:
        return [rank for rank, ranks in enumerate(self.holders or ()) if not ranks]


def newest(
    folder: CheckpointFolder,
    comm: Communicator,
    wanted: int | None,
    parts: Collection[str],
    workers: Workers | None = None,
) -> Found | None:
    """Reads the newest checkpoint that is complete on every rank. Collective.

    One that lacks the files of some disks is used unless the one before it is complete: a job of
    an earlier release that was killed while it saved has left at most one such checkpoint.

    Args:
        wanted: the step of the checkpoint; None for any.
        parts: the parts to read, if they were saved.
        workers: the workers that load, if they are several ranks each.

    Returns:
        The checkpoint; None if there is none.

    Raises:
        CheckpointError: on every rank, if there are checkpoints but none is complete, if the newest
            needs a later release or other permissions, if there is none of the wanted step, or if
            the disks have different runs.
    """
    problems: dict[int, str] = {}
    in_part: list[_Located] = []
    while True:
        # List them again each time, since a job that saves here may have removed some meanwhile.
        paths = folder.paths(folder.complete_pending(comm))
        listed, foreign = _survey(folder.path, paths, comm)
        continued = {it for own, out in zip(listed, foreign, strict=True) for it in {*own} - out}
        steps = sorted(continued if wanted is None else {*chain(*listed)}, reverse=True)
        ignored = foreign[comm.topology.neighbours(comm.rank)[0]] & continued
        if wanted is not None:
            if wanted not in steps:
                raise CheckpointError(
                    f"there is no checkpoint of step {wanted} in {folder.path}, only of steps "
                    f"{steps} and, under other names, {folder.misnamed()}"
                )
            steps = [wanted]
        problems = {step: text for step, text in problems.items() if step in steps}
        step = next((step for step in steps if step not in problems), None)
        try:
            if in_part and (step is None or len(in_part) > 1):
                located = in_part.pop(0)
                step = located.manifest.step
            elif step is None:
                break
            elif (located := _locate(paths.get(step, folder.at(step)), step, comm, ignored)).lost:
                in_part.append(located)
                raise _Unusable(f"step {step}: no host has the file of {name_ranks(located.lost)}")
            found = _read(paths.get(step, folder.at(step)), located, comm, parts, workers)
        except _Unusable as error:
            assert step is not None
            problems[step] = str(error)
        else:
            for rank, left in enumerate(foreign if wanted is None else ()):
                for at in sorted(left - continued):
                    problems.setdefault(
                        at, f"step {at}, rank {rank}: this run does not continue it"
                    )
            skipped = [text for at, text in problems.items() if at > step]
            return replace(found, problems=skipped)
    if problems:
        text = f"no checkpoint is complete: {'; '.join(problems.values())}"
        if others := sorted({*chain(*listed)} - problems.keys()) if wanted is None else []:
            text += (
                f". Other objects or another job have saved step {others[-1]}: if that was this "
                f"training, continue from it with load({others[-1]})"
            )
        raise CheckpointError(text)
    return None


def _survey(
    folder: Path, paths: Mapping[int, Path], comm: Communicator
) -> tuple[list[list[int]], list[set[int]]]:
    """By the first rank of each host: its steps, and those that the run does not continue.

    Collective. Raises CheckpointError unless one disk is known to be ahead of all others.
    """
    own = paths if comm.local_rank == 0 else {}
    folders, listed = zip(*comm.collect([str(folder), [*own]]), strict=True)
    disks = _disks(own, comm)
    foreign: list[set[int]] = [set() for _ in listed]
    if not disks:
        return [*listed], foreign

    def rivals(rank: int) -> list[int]:
        """The ranks with progress that would be lost if the job continued from this one's."""
        return [other for other, disk in disks.items() if not disks[rank].can_replace(disk)]

    best = min(disks, key=lambda rank: len(rivals(rank)))
    head = disks[best].head
    for other in rivals(best):
        theirs = disks[other].head
        what = "continued one run separately" if theirs.run == head.run else "different runs"
        raise CheckpointError(
            f"the hosts have {what}: {folders[best]} of rank {best} is at step {head.step}, and "
            f"{folders[other]} of rank {other} at step {theirs.step}. Rename the folder that you "
            "do not want to continue, and start again; that host then gets the state from the other"
        )
    for rank, disk in disks.items():
        foreign[rank] = {each.step for each in disk.lineages if not each.may_precede(head)}
    return [*listed], foreign


def _disks(paths: Mapping[int, Path], comm: Communicator) -> dict[int, Disk]:
    """What each rank has at its paths, unless it has no manifest. Collective."""
    manifests = [*manifests_in(paths).values()]
    own = [[[*each.lineage.history.items()], each.superseded] for each in manifests]
    own_missing: set[int] = set()
    if manifests:
        head = manifests[0]
        own_missing = {*range(len(head.files))} - {*ranks_in(paths[head.step], head)}
    sent, missing = zip(*comm.collect([own, sorted(own_missing)]), strict=True)
    lineages = {
        rank: [Lineage(dict(history), superseded) for history, superseded in entries]
        for rank, entries in enumerate(sent)
        if entries
    }

    def is_whole(head: Lineage) -> bool:
        holders = [rank for rank, theirs in lineages.items() if theirs[0] == head]
        return not set.intersection(*({*missing[rank]} for rank in holders))

    return {rank: Disk(theirs, is_whole(theirs[0])) for rank, theirs in lineages.items()}


def _attempt[T](comm: Communicator, step: int, work: Callable[[], T]) -> T:
    """Returns what ``work`` returns, unless it fails on any rank. Collective."""
    found, problem, is_final = list[T](), "", False
    try:
        found.append(work())
    except (OSError, ValueError) as error:
        # It is probably complete, so the user must decide whether to use an earlier one.
        is_final = isinstance(error, LaterFormat | PermissionError | OtherWorkers)
        problem = f"step {step}, rank {comm.rank}: {error}"
    if told := [one for one in comm.collect([is_final, problem]) if one[1]]:
        is_final, problem = max(told, key=lambda one: bool(one[0]))
        if is_final:
            raise CheckpointError(f"the checkpoint cannot be read here: {problem}")
        raise _Unusable(problem)
    return found[0]


def _locate(path: Path, step: int, comm: Communicator, ignored: Collection[int]) -> _Located:
    """Finds the manifest of a checkpoint, and the hosts that have its files. Collective.

    Args:
        ignored: the steps of which this host has a checkpoint that the run does not continue.
    """
    errors: list[Exception] = []

    def manifest_here() -> Manifest | None:
        try:
            if step in ignored:
                raise ValueError(f"this run does not continue {path}")
            manifest = Manifest.read(path)
            if manifest.step != step:
                raise ValueError(f"{path} must have step {step}, got {manifest.step}")
        except (LaterFormat, PermissionError):
            raise
        except (OSError, ValueError) as error:
            errors.append(error)
            return None
        return manifest

    own = _attempt(comm, step, manifest_here)
    versions = comm.collect(own and digest_of(own.text()))
    if not any(versions):
        raise _Unusable(comm.collect(f"step {step}, rank {comm.rank}: {errors[0]}")[0])
    if own is not None and not own.disks and len(set(versions)) == 1:
        return _Located(own)
    # Disks of earlier releases may have different checkpoints of the same step.
    found = []
    for version in dict.fromkeys(filter(None, versions)):
        first = versions.index(version)
        text = comm.collect(own.text() if own and comm.rank == first else None)[first]
        manifest = Manifest.parse(text.encode(), path)
        found.append(_Located(manifest, _holders(path, manifest, comm)))
    best = min(found, key=lambda located: bool(located.lost))
    if best.lost and not (best.manifest.disks and _survivors(best)):
        raise _Unusable(f"step {step}: the file of {name_ranks(best.lost)} is missing or damaged")
    return best


def _holders(path: Path, manifest: Manifest, comm: Communicator) -> list[list[int]]:
    """For each file, a rank of every host on which it is undamaged. Collective."""

    def undamaged() -> list[int]:
        here = ranks_in(path, manifest)
        found = []
        for rank in here[comm.local_rank :: len(comm.topology.neighbours(comm.rank))]:
            with suppress(ValueError):
                check_file(path / name_of(rank), manifest.files[rank])
                found.append(rank)
        return found

    holders: list[list[int]] = [[] for _ in manifest.files]
    for rank, files in enumerate(comm.collect(_attempt(comm, manifest.step, undamaged))):
        for file in files:
            holders[file].append(rank)
    return holders


def workers_of(manifest: Manifest) -> Parts:
    """The ranks of each worker that has saved."""
    return Parts.parse(manifest.workers or "/".join(map(str, range(len(manifest.files)))))


def _survivors(located: _Located) -> list[int]:
    """The saved workers that have all their files; as many as possible keep their number."""
    lost, members = set(located.lost), workers_of(located.manifest).members
    left = [worker for worker, ranks in enumerate(members) if lost.isdisjoint(ranks)]
    moved = (worker for worker in left if worker >= len(left))
    return [place if lost.isdisjoint(members[place]) else next(moved) for place in range(len(left))]


def _read(
    path: Path,
    located: _Located,
    comm: Communicator,
    parts: Collection[str],
    workers: Workers | None,
) -> Found:
    """Reads what this rank needs from a checkpoint. Collective."""
    manifest, lost = located.manifest, located.lost
    parts = [name for name in manifest.parts if name in parts]
    group: Communicator = comm if workers is None else workers
    here = "" if workers is None else str(workers.parts)
    is_same = manifest.hosts == str(comm.topology) and manifest.workers == here and not lost

    def files_of_workers() -> list[int]:
        members = workers_of(manifest).members
        if len(members[0]) != len(group.ranks_of(0)):
            raise OtherWorkers(
                f"{path} must be loaded by workers of {len(members[0])} ranks each, as it was "
                f"saved, got {len(group.ranks_of(0))}"
            )
        return [members[worker][group.part] for worker in _survivors(located)]

    files = [comm.rank] if is_same else _attempt(comm, manifest.step, files_of_workers)
    own = files[group.rank % len(files)]
    received = _fetch(path, located, comm, {files[0], own, *files[group.rank :: group.size]})

    @cache
    def of(rank: int) -> Any:
        file = path / name_of(rank)
        # The parts may keep the arrays of this file. Those of others only enter means.
        if rank == own or rank in received:
            return read(file, manifest.files[rank], parts, received.pop(rank, None))
        return MappedFile(file, manifest.files[rank], parts).states

    def found() -> Found:
        if is_same:
            return Found(manifest, of(comm.rank), None)
        left, steps = _survivors(located), manifest.steps
        hosts = workers_of(manifest).topology(Topology.parse(manifest.hosts, len(manifest.files)))
        saved = SavedStates(
            group,
            hosts.restrict(left),
            lambda worker: of(files[worker]),
            is_partial=bool(lost),
            weight_at=weight_at,
        )
        for _ in saved.mine():
            pass
        steps = steps and tuple(steps[worker] for worker in left)
        return Found(replace(manifest, steps=steps), saved.own, saved, lost)

    return _attempt(comm, manifest.step, found)


def _fetch(
    path: Path, located: _Located, comm: Communicator, needed: Collection[int]
) -> dict[int, bytes]:
    """The needed files that this host does not have, from other hosts. Collective."""
    if located.holders is None:
        return {}
    needs, host_of, received = comm.collect(sorted(needed)), comm.topology.host_of, {}
    for file, holders in enumerate(located.holders):
        having = {host_of[rank] for rank in holders}
        ranks = [r for r in range(comm.size) if file in needs[r] and host_of[r] not in having]
        if not ranks:
            continue
        nbytes, pieces = located.manifest.files[file].nbytes, list[bytes]()
        source, name = holders[0], path / name_of(file)
        if comm.rank == source:
            log.info(f"sending {name} ({nbytes / 1e6:,.1f} MB) to {name_ranks(ranks)}")
        try:
            send_bytes(comm, source, ranks, nbytes, partial(read_piece, name), pieces.append)
        except OSError as error:
            raise _Unusable(f"step {located.manifest.step}, {error}") from None
        if pieces:
            received[file] = b"".join(pieces)
    return received
