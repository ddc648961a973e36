"""Reads the model that a flush would give from a checkpoint, without the program that saved it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from localsgd.comm import solo
from localsgd.comm.communicator import Array
from localsgd.operations.checkpoint.files import MANIFEST, LaterFormat, Manifest, name_of
from localsgd.operations.checkpoint.folder import CheckpointError, CheckpointFolder, ranks_in
from localsgd.operations.checkpoint.merging import IN_PROGRAM, SavedSection, merge_section
from localsgd.operations.checkpoint.model_parts import choose_parts, sections_for
from localsgd.operations.checkpoint.newest import workers_of
from localsgd.operations.checkpoint.rank_files import MappedFile
from localsgd.operations.checkpoint.sections import DERIVED
from localsgd.operations.checkpoint.tensor_files import can_hold
from localsgd.store.names import plain_name


@dataclass
class Model:
    """The model of the workers whose files were found.

    Attributes:
        missing: the number of workers whose files are on other disks.
        parts: those that it was taken from.
        problems: why newer checkpoints were skipped.
        left_out: its entries that safetensors cannot hold, or that the checkpoint lacks.
        underived: the buffers that a flush would have computed again.
    """

    manifest: Manifest
    workers: int
    missing: int
    parts: Sequence[str]
    problems: Sequence[str]
    arrays: dict[str, Array] = field(default_factory=dict)
    left_out: list[str] = field(default_factory=list)
    underived: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _Checkpoint:
    """The checked files of each worker that has all of them here."""

    manifest: Manifest
    workers: Mapping[int, Sequence[MappedFile]]
    missing: int

    def release(self) -> None:
        for files in self.workers.values():
            for file in files:
                file.release()


def has_checkpoints(path: Path) -> bool:
    """Whether this is a folder of ``Checkpoints``, or one checkpoint."""
    return (path / MANIFEST).is_file() or bool(CheckpointFolder(path).steps())


def read_model(path: Path, parts: Sequence[str] = ()) -> Model:
    """The model of a checkpoint, or of the newest complete one in a folder.

    Args:
        parts: those to take; by default the models.

    Raises:
        CheckpointError: if none is complete, or it is unknown which parts are the model.
    """
    problems: dict[Path, str] = {}
    checkpoint = _newest(path, problems)
    manifest = checkpoint.manifest
    if manifest.workers and manifest.format == 1:
        raise CheckpointError(f"{path} has a sharded model of an earlier release; {IN_PROGRAM}")
    files = [(worker, it.states) for worker, own in checkpoint.workers.items() for it in own]
    parts = list(dict.fromkeys(parts)) or choose_parts(files[0][1], manifest)
    sections: dict[tuple[str, Any], list[SavedSection]] = {}
    for part in parts:
        for worker, content in files:
            for section in sections_for(content, part, manifest):
                saved = SavedSection(worker, section, section.state_in(content))
                sections.setdefault((part, section.at), []).append(saved)
    model = Model(
        manifest, len(checkpoint.workers), checkpoint.missing, parts, [*problems.values()]
    )
    models = {part for (part, _), ranks in sections.items() if not ranks[0].section.is_buffers}
    for (part, _), ranks in sections.items():
        entries = merge_section(ranks, checkpoint.release)
        has_prefix = len(models) > 1 and part in models
        _add(model, entries, ranks, part, has_prefix=has_prefix)
    return model


def _add(
    model: Model,
    entries: Mapping[str, Any],
    ranks: Sequence[SavedSection],
    part: str,
    *,
    has_prefix: bool,
) -> None:
    """Adds a merged section under the names of the plain model."""
    names = {key: name for rank in ranks for key, name in rank.section.names.items()}
    omitted = dict.fromkeys(key for rank in ranks for key in rank.section.omitted)
    for key, value in {**entries, **omitted}.items():
        name = plain_name(names.get(key, key))
        if key in names and not name:
            continue
        if has_prefix or not name or name in model.arrays:
            name = f"{part}.{name}".removesuffix(".")
        if name in model.arrays:
            raise CheckpointError(f"two entries would be named {name}: choose one with --part")
        if not can_hold(value):
            model.left_out.append(name)
            continue
        model.arrays[name] = value
        if ranks[0].section.rules.get(key) == DERIVED and _differs(key, ranks):
            model.underived.append(name)


def _differs(key: str, ranks: Sequence[SavedSection]) -> bool:
    return len({rank.entries[key].tobytes() for rank in ranks if key in rank.entries}) > 1


def _newest(path: Path, problems: dict[Path, str]) -> _Checkpoint:
    """As a load does, it prefers a complete checkpoint to the next one that lacks some disks."""
    folder = CheckpointFolder(path)
    in_part: dict[Path, _Checkpoint] = {}
    while True:
        # A job that saves here may have removed some meanwhile.
        is_single = (path / MANIFEST).is_file()
        paths = [path] if is_single else [*folder.paths(folder.complete_pending(solo())).values()]
        for gone in problems.keys() - paths:
            del problems[gone]
        candidate = next((it for it in paths if it not in problems and it not in in_part), None)
        if candidate is None or len(in_part) > 1:
            break
        try:
            checkpoint = _open(candidate)
        except (LaterFormat, PermissionError) as error:
            raise CheckpointError(f"the checkpoint cannot be read here: {error}") from None
        except (OSError, ValueError) as error:
            problems[candidate] = str(error)
            continue
        if not checkpoint.missing:
            problems |= {it: f"{it} lacks the files of other disks" for it in in_part}
            return checkpoint
        in_part[candidate] = checkpoint
    if in_part:
        return next(iter(in_part.values()))
    raise CheckpointError(f"no checkpoint in {path} is complete: {'; '.join(problems.values())}")


def _open(path: Path) -> _Checkpoint:
    manifest = Manifest.read(path)
    members = workers_of(manifest).members
    here = set(ranks_in(path, manifest))
    workers = {
        worker: [MappedFile(path / name_of(it), manifest.files[it], manifest.parts) for it in ranks]
        for worker, ranks in enumerate(members)
        if not manifest.disks or here.issuperset(ranks)
    }
    if not workers:
        raise OSError(f"{path} has no worker with the files of all its ranks")
    return _Checkpoint(manifest, workers, len(members) - len(workers))
