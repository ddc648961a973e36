"""Reads the model of a checkpoint as the mean of its workers, without the program that saved it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from localsgd.comm import solo
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import work_dtype
from localsgd.operations.checkpoint.files import MANIFEST, Manifest
from localsgd.operations.checkpoint.folder import CheckpointError, CheckpointFolder, manifests_in
from localsgd.operations.checkpoint.newest import OtherWorkers, newest
from localsgd.operations.checkpoint.rank_files import notes_key, parameters_key
from localsgd.operations.checkpoint.savable import has_mean
from localsgd.operations.checkpoint.states import MODEL
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in

# What torch.compile and DistributedDataParallel add to the names in a state dict.
_COMPILED = "_orig_mod."
_DISTRIBUTED = "module."


@dataclass(frozen=True)
class Model:
    """The mean of the workers whose files were found.

    Attributes:
        missing: the number of workers whose files are on other disks.
    """

    arrays: dict[str, Array]
    step: int
    workers: int
    missing: int


def has_checkpoints(path: Path) -> bool:
    """Whether this is a folder of ``Checkpoints``, or one checkpoint in it."""
    return (path / MANIFEST).is_file() or bool(CheckpointFolder(path).steps())


def read_model(path: Path) -> Model:
    """The model of a checkpoint, or of the newest complete one in a folder.

    Raises:
        CheckpointError: if none is complete, or it has no model, or that is sharded.
    """
    step = Manifest.read(path).step if (path / MANIFEST).is_file() else None
    folder = CheckpointFolder(path if step is None else path.resolve().parent)
    manifests = manifests_in(folder.paths()).values()
    parts = {name for manifest in manifests for name in manifest.parts}
    try:
        found = newest(folder, solo(), step, parts)
    except OtherWorkers:
        raise CheckpointError(
            f"{path} has a sharded model, whose parts only its program can put together: load it "
            "there, and save the full state dict"
        ) from None
    if found is None:
        raise CheckpointError(f"{path} has no checkpoint")
    saved = found.saved
    states = [found.states] if saved is None else (state for _, state in saved.mine())
    arrays = _mean(_model_in(state, found.manifest.parts) for state in states)
    if not arrays:
        raise CheckpointError(
            f"the checkpoint of step {found.manifest.step} has no model among its parts "
            f"{list(found.manifest.parts)}: add the model, or the averager with its arrays"
        )
    workers = 1 if saved is None else saved.before.size
    return Model(arrays, found.manifest.step, workers, len(found.lost))


def _model_in(content: Mapping[str, Any], parts: Sequence[str]) -> dict[str, Array]:
    """The arrays of the models in one rank's file; with several, each has its part's name."""
    models = {name: _weights_of(content, name) for name in parts}
    if not any(models.values()):
        # Releases up to 0.10.0 have not marked their models.
        models = {
            name: _by_name(arrays_in(content[name])) for name in parts if _is_flat(content[name])
        }
    models = {name: arrays for name, arrays in models.items() if arrays}
    if len(models) == 1:
        (arrays,) = models.values()
    else:
        arrays = {f"{name}.{key}": models[name][key] for name in models for key in models[name]}
    for name in parts:
        state = content[name]
        # Those of a wrapper in numpy.
        if isinstance(state, Mapping) and _is_flat(state.get("buffers")):
            arrays |= state["buffers"]
    return arrays


def _weights_of(content: Mapping[str, Any], name: str) -> dict[str, Array]:
    notes = content.get(notes_key(name), {})
    arrays = arrays_in(content[name])
    if not notes.get(MODEL):
        arrays = {tuple(path): arrays[tuple(path)] for path in notes.get("averaged", ())}
    return _by_name(arrays | arrays_in(content.get(parameters_key(name), {})))


def _is_flat(state: object) -> bool:
    """Whether it is a dict of only arrays."""
    return isinstance(state, Mapping) and all(isinstance(it, np.ndarray) for it in state.values())


def _by_name(arrays: Mapping[KeyPath, Array]) -> dict[str, Array]:
    names = [".".join(map(str, path)).replace(_COMPILED, "") for path in arrays]
    if all(name.startswith(_DISTRIBUTED) for name in names):
        names = [name.removeprefix(_DISTRIBUTED) for name in names]
    return dict(zip(names, arrays.values(), strict=True))


def _mean(models: Iterable[Mapping[str, Array]]) -> dict[str, Array]:
    """The mean of floats, and the first worker's other arrays. Equal values keep their bits."""
    workers = iter(models)
    first = next(workers)
    floats = {name: array for name, array in first.items() if has_mean(array)}
    sums = {name: np.zeros(array.shape, work_dtype(array.dtype)) for name, array in floats.items()}
    count = 1
    for model in workers:
        count += 1
        for name, array in floats.items():
            if name not in model or model[name].shape != array.shape:
                raise CheckpointError(f"the workers have saved different models: {name} differs")
            # A mask may be infinite on all workers.
            differs = model[name] != array
            wide = sums[name].dtype
            sums[name][differs] += model[name][differs].astype(wide) - array[differs].astype(wide)
    means = {
        name: np.where(total == 0, floats[name], floats[name] + total / count).astype(
            floats[name].dtype
        )
        for name, total in sums.items()
    }
    return {**first, **means}
