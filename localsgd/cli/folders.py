"""``localsgd export`` for the folders of ``Checkpoints``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import click
import numpy as np

from localsgd.arrays.means import count_not_finite
from localsgd.cli.messages import OneLineError
from localsgd.cli.model_file import write_model
from localsgd.operations.checkpoint import CheckpointError
from localsgd.operations.checkpoint.export import Model, has_checkpoints, read_model

# A model may have thousands.
_LISTED_NAMES = 12


def export_model(folder: Path, path: Path, parts: Sequence[str] = ()) -> None:
    """Writes the model, and prints what the file has and lacks."""
    try:
        if not has_checkpoints(folder):
            raise CheckpointError(f"{folder} has no checkpoint and no run of SharedDiLoCo")
        model = read_model(folder, parts)
        write_model(model.arrays, path, {"step": str(model.manifest.step)})
    except (CheckpointError, OSError, ValueError) as error:
        raise OneLineError(str(error)) from None
    for line in _lines(model, path):
        click.echo(line)


def _lines(model: Model, path: Path) -> Iterator[str]:
    for problem in model.problems:
        yield f"skipped a checkpoint: {problem}"
    workers = f"{model.workers:,} worker{'s' * (model.workers != 1)}"
    missing = f", without {model.missing} whose files are not here" if model.missing else ""
    yield f"{path} has the model of step {model.manifest.step:,}: the mean of {workers}{missing}"
    others = [name for name in model.manifest.parts if name not in model.parts]
    with_nan = [
        name for name, it in model.arrays.items() if count_not_finite(it) and np.isnan(it).any()
    ]
    lists = {
        "parts taken": model.parts,
        "parts left out": others,
        "entries left out, which safetensors cannot hold": model.left_out,
        "entries of the first worker, which a flush would compute again": model.underived,
        "entries with NaN": with_nan,
    }
    for title, names in lists.items():
        if names:
            more = len(names) - _LISTED_NAMES
            yield f"{title}: {', '.join(names[:_LISTED_NAMES])}{f' and {more} more' * (more > 0)}"
    if model.manifest.format == 1 and model.workers > 1:
        yield "all workers count equally, since an earlier release has not saved their samples"
