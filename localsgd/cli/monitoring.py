"""Telemetry, timeline and report of jobs that ``localsgd`` starts."""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from localsgd.cli.messages import LaunchError, say
from localsgd.operations.telemetry import (
    FOLDER,
    TERMINAL,
    folders_of_runs,
    read_runs,
    timeline,
)
from localsgd.operations.telemetry.reading import files_of_ranks

# Pictures and timelines cannot show more steps.
MOST_STEPS = 10_000


@contextmanager
def environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Sets environment variables within this context."""
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


@contextmanager
def watched(folder: Path | None, trace: Path | None) -> Iterator[None]:
    """Jobs that start within this context write telemetry, and then a timeline if wanted."""
    if folder is None and trace is None:
        yield
        return
    if trace is not None:
        try:
            trace.parent.mkdir(parents=True, exist_ok=True)
            trace = trace.resolve()
            trace.touch()
        except OSError as error:
            raise LaunchError(f"--timeline {trace} cannot be written: {error.strerror}") from None
    with tempfile.TemporaryDirectory(prefix="localsgd-telemetry-") as kept:
        place = Path(kept) if folder is None else folder.resolve()
        before = {} if trace is None else _sizes(place)
        with environment({FOLDER: str(place)}):
            yield
        if trace is not None:
            # A resumed job has continued the folder of an earlier one.
            earlier = {run for run, size in _sizes(place).items() if before.get(run) == size}
            _write_timeline(place, trace, earlier)


def _sizes(folder: Path) -> dict[Path, int]:
    """The bytes that ranks have written to each run in a folder."""
    runs = folders_of_runs(folder)
    return {run: sum(path.stat().st_size for path in files_of_ranks(run)) for run in runs}


def terminal() -> dict[str, str]:
    """Tells the ranks the width of the terminal, if standard error is one."""
    if sys.stderr is None or not sys.stderr.isatty():
        return {}
    return {TERMINAL: str(shutil.get_terminal_size().columns)}


def _write_timeline(folder: Path, trace: Path, earlier: set[Path]) -> None:
    """Writes the timeline of the runs in a folder, without those of earlier jobs."""
    try:
        trace.write_text(json.dumps(timeline(read_runs(folder, MOST_STEPS, without=earlier))))
    except (OSError, ValueError) as error:
        trace.unlink()
        say(f"no timeline was written: {error}")
