"""``localsgd report``: reads the folders, prints the first table, and writes the files."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import click
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from localsgd.cli.monitoring import MOST_STEPS
from localsgd.comm.support.units import rate_in_words, seconds_in_words
from localsgd.operations.telemetry import Run, read_runs, timeline, write_page
from localsgd.operations.telemetry.comparison import (
    Comparison,
    Options,
    compare,
    logged_names,
    missing_metric,
)
from localsgd.operations.telemetry.figure import FORMATS, write_figure, write_numbers
from localsgd.operations.telemetry.reading import name_of
from localsgd.operations.telemetry.verdict import Verdict, verdict_of
from localsgd.simulate.prediction import link_between_hosts, predicted_curves


@dataclass(frozen=True)
class Outputs:
    """The files to write; ``pictures`` are those of the page, as PNG files next to it."""

    page: Path
    figures: Sequence[Path]
    numbers: Path | None
    trace: Path | None
    pictures: bool


def show_report(folders: Sequence[Path], options: Options, outputs: Outputs) -> None:
    """Raises ValueError for options that do not fit the runs, and OSError for a file."""
    if find_spec("matplotlib") is None:
        raise ValueError("a report needs matplotlib: pip install matplotlib")
    for path in outputs.figures:
        if path.suffix.lower() not in FORMATS:
            raise ValueError(f"--figure must end in {', '.join(FORMATS)}, got {str(path)!r}")
    runs = _read(folders)
    comparison = _compare(runs, options)
    goal = comparison.goal
    if goal is None and (outputs.figures or outputs.numbers):
        raise missing_metric(logged_names(comparison.settings), None)
    written = write_page(runs, outputs.page, comparison, keeps_pictures=outputs.pictures)
    if goal is not None:
        _print(verdict_of(runs, comparison, goal))
        for path in outputs.figures:
            write_figure(comparison, goal, _in_folder(path))
            written.append(path)
        if outputs.numbers is not None:
            write_numbers(comparison, goal, _in_folder(outputs.numbers))
            written.append(outputs.numbers)
    if outputs.trace is not None:
        _in_folder(outputs.trace).write_text(json.dumps(timeline(runs)))
        written.append(outputs.trace)
    for path in written:
        click.echo(click.format_filename(path))


def _read(folders: Sequence[Path]) -> list[Run]:
    """Each run once, named by its path below the folder that has them all."""
    places = [folder.expanduser().resolve() for folder in folders]
    root = Path(os.path.commonpath([place.parent for place in places]))
    runs = {run.folder: run for place in places for run in read_runs(place, MOST_STEPS)}
    return [replace(run, name=name_of(folder, root)) for folder, run in runs.items()]


def _compare(runs: Sequence[Run], options: Options) -> Comparison:
    if options.network is None:
        return compare(runs, options)
    link = link_between_hosts(options.network)
    rate = rate_in_words(link.bandwidth_bit_s)
    network = f"{rate} and a latency of {seconds_in_words(link.latency_s)}"
    return compare(runs, replace(options, network=network), partial(predicted_curves, link=link))


def _in_folder(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def _print(verdict: Verdict) -> None:
    # As Text, so that brackets in names are no markup.
    table = Table(box=box.SIMPLE)
    for number, heading in enumerate(verdict.rows[0]):
        table.add_column(Text(heading), justify="right" if number else "left", overflow="fold")
    for row in verdict.rows:
        table.add_row(*map(Text, row.values()))
    click.echo(verdict.title)
    Console(width=None if Console().is_terminal else 1000).print(table)
    for note in (verdict.conclusion, *verdict.notes):
        click.echo(note)
