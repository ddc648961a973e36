"""``localsgd export`` for a folder of checkpoints."""

from __future__ import annotations

from pathlib import Path

import click
from safetensors import SafetensorError

from localsgd.cli.messages import OneLineError
from localsgd.cli.model_file import write_model
from localsgd.operations.checkpoint import CheckpointError
from localsgd.operations.checkpoint.export import has_checkpoints, read_model


def export_model(folder: Path, path: Path) -> None:
    try:
        if not has_checkpoints(folder):
            raise CheckpointError(f"{folder} has no checkpoint and no run of SharedDiLoCo")
        model = read_model(folder)
        write_model(model.arrays, path, {"step": str(model.step)})
    except (CheckpointError, OSError, SafetensorError, ValueError) as error:
        raise OneLineError(str(error)) from None
    missing = f", without {model.missing} whose files are not here" if model.missing else ""
    workers = f"{model.workers:,} worker{'s' * (model.workers != 1)}"
    click.echo(f"{path} has the model of step {model.step:,}: the mean of {workers}{missing}")
