"""``localsgd status`` and ``export`` for a folder of checkpoints or of telemetry."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from time import sleep

import click
from safetensors import SafetensorError

from localsgd.cli.messages import OneLineError
from localsgd.cli.model_file import write_model
from localsgd.cli.monitoring import MOST_STEPS
from localsgd.comm.support.units import seconds_in_words, size_in_words
from localsgd.operations.checkpoint import CheckpointError
from localsgd.operations.checkpoint.export import has_checkpoints, read_model
from localsgd.operations.checkpoint.files import MANIFEST
from localsgd.operations.checkpoint.folder import CheckpointFolder, manifests_in, ranks_in
from localsgd.operations.telemetry import Run, folders_of_runs, read_runs
from localsgd.operations.telemetry.summary import (
    logged_names,
    seconds_of,
    steps_of,
    values_of,
    waited_share,
)

_POLL_S = 5.0
# A folder may keep thousands.
_LISTED_CHECKPOINTS = 5


def show_status(folder: Path, *, follow: bool) -> None:
    """Prints what the folder has; with ``follow``, then each line that changes, until Ctrl-C."""
    shown: list[str] = []
    while True:
        try:
            lines = [*_checkpoint_lines(folder), *_telemetry_lines(folder)]
        except (OSError, ValueError) as error:
            raise OneLineError(str(error)) from None
        if not lines and not shown:
            raise OneLineError(
                f"{folder} has no checkpoint, no telemetry and no run of SharedDiLoCo"
            )
        for line in lines:
            if line not in shown:
                click.echo(line)
        if not follow:
            return
        shown = lines
        sleep(_POLL_S)


def _checkpoint_lines(folder: Path) -> Iterator[str]:
    paths = CheckpointFolder(folder).paths()
    newest = dict(list(paths.items())[:_LISTED_CHECKPOINTS])
    manifests = manifests_in(newest)
    if len(paths) > len(newest):
        yield f"{len(paths) - len(newest):,} earlier checkpoints"
    for step, path in reversed(newest.items()):
        manifest = manifests.get(step)
        if manifest is None:
            yield f"checkpoint of step {step:,}: its manifest is missing or damaged"
            continue
        ranks = len(manifest.files)
        found = len(ranks_in(path, manifest))
        elsewhere = f"; this disk has the files of {found}" if found < ranks else ""
        yield (
            f"checkpoint of step {step:,}, saved {_date((path / MANIFEST).stat().st_mtime)}: "
            f"{', '.join(manifest.parts)}; "
            f"{size_in_words(sum(file.nbytes for file in manifest.files))} from "
            f"{_counted(ranks, 'rank')}{elsewhere}"
        )


def _telemetry_lines(folder: Path) -> Iterator[str]:
    for run in read_runs(folder, MOST_STEPS) if folders_of_runs(folder) else ():
        yield (
            f"{run.name}: step {steps_of(run):,} at {_date(run.jobs[-1].end_s)}, after "
            f"{seconds_in_words(seconds_of(run))} on {_counted(run.size, 'worker')}, which waited "
            f"{100 * waited_share(run):.0f} % of it{_last_values(run)}"
        )


def _last_values(run: Run) -> str:
    return "".join(f"; {name} {values_of(run, name)[-1].value:.4g}" for name in logged_names(run))


def _date(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s).strftime("%Y-%m-%d %H:%M:%S")


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def export_model(folder: Path, path: Path) -> None:
    try:
        if not has_checkpoints(folder):
            raise CheckpointError(f"{folder} has no checkpoint and no run of SharedDiLoCo")
        model = read_model(folder)
        write_model(model.arrays, path, {"step": str(model.step)})
    except (CheckpointError, OSError, SafetensorError, ValueError) as error:
        raise OneLineError(str(error)) from None
    missing = f", without {model.missing} whose files are not here" if model.missing else ""
    workers = _counted(model.workers, "worker")
    click.echo(f"{path} has the model of step {model.step:,}: the mean of {workers}{missing}")
