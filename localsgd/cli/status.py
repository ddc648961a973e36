"""``localsgd status`` for a folder of checkpoints or of telemetry."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from time import sleep

import click

from localsgd.checks.folder_lock import IN_USE, FolderLock
from localsgd.cli.messages import OneLineError
from localsgd.cli.monitoring import MOST_STEPS
from localsgd.comm.support.units import seconds_in_words, size_in_words
from localsgd.operations.checkpoint.files import MANIFEST, name_of
from localsgd.operations.checkpoint.folder import CheckpointFolder, manifests_in, ranks_in
from localsgd.operations.telemetry import Run, folders_of_runs, read_runs
from localsgd.operations.telemetry.curves import curves_of, format_value
from localsgd.operations.telemetry.reading import files_of_ranks
from localsgd.operations.telemetry.summary import seconds_left, seconds_of, steps_of, waited_share

_POLL_S = 5.0
# A folder may keep thousands.
_LISTED_CHECKPOINTS = 5
# Ranks that have written this recently, and this long after rank 0 was lost, are still training.
_RECENT_S = 15.0


def show_status(folder: Path, *, follow: bool) -> None:
    """Prints what the folder has; with ``follow``, then each line that changes, until Ctrl-C."""
    shown: list[str] = []
    while True:
        lines = []
        for line in _lines(folder):
            lines.append(line)
            if line not in shown:
                click.echo(line)
        if not lines and not shown:
            raise OneLineError(
                f"{folder} has no checkpoint, no telemetry and no run of SharedDiLoCo"
            )
        if not follow:
            return
        shown = lines or shown
        sleep(_POLL_S)


def _lines(folder: Path) -> Iterator[str]:
    try:
        yield from _checkpoint_lines(folder)
        yield from _job_lines(folder)
    except (OSError, OverflowError, ValueError) as error:
        raise OneLineError(str(error)) from None


def _job_lines(folder: Path) -> Iterator[str]:
    files = [path for run in folders_of_runs(folder) for path in files_of_ranks(run)]
    # A job that is just starting has empty files.
    if any(path.stat().st_size for path in files):
        yield from map(_run_line, read_runs(folder.resolve(), MOST_STEPS))
        return
    lock = folder / ".lock"
    if FolderLock(lock).is_held():
        yield "the job that saves here is running"
    elif lock.exists():
        yield "the job that saved here was killed"


def _checkpoint_lines(folder: Path) -> list[str]:
    """A line for each of the newest checkpoints."""
    while True:
        paths = CheckpointFolder(folder).paths()
        lines: list[str] = []
        for step, path in list(paths.items())[:_LISTED_CHECKPOINTS]:
            with suppress(FileNotFoundError):
                line = _checkpoint_line(step, path)
                # A running job removes a checkpoint by renaming its folder first.
                if path.exists():
                    lines.insert(0, line)
        if len(paths) > _LISTED_CHECKPOINTS:
            lines.insert(0, f"{len(paths) - _LISTED_CHECKPOINTS:,} earlier checkpoints")
        if lines or paths == CheckpointFolder(folder).paths():
            return lines


def _checkpoint_line(step: int, path: Path) -> str:
    manifest = manifests_in({step: path}).get(step)
    if manifest is None:
        return f"checkpoint of step {step:,}: its manifest is missing or damaged"
    ranks = len(manifest.files)
    present = ranks_in(path, manifest)
    remark = f"; this disk has the files of {len(present)}" if len(present) < ranks else ""
    for rank in present:
        if (path / name_of(rank)).stat().st_size != manifest.files[rank].nbytes:
            remark = f"; {name_of(rank)} is damaged"
    return (
        f"checkpoint of step {step:,}, saved {_date((path / MANIFEST).stat().st_mtime)}: "
        f"{', '.join(manifest.parts)}; "
        f"{size_in_words(sum(file.nbytes for file in manifest.files))} from "
        f"{_counted(ranks, 'rank')}{remark}"
    )


def _run_line(run: Run) -> str:
    job = run.jobs[-1]
    state = _state_of(run)
    total = "" if job.total_steps is None else f" of {job.total_steps:,}"
    left_s = seconds_left(run) if state == "running" else None
    left = f", about {seconds_in_words(left_s)} left" if left_s else ""
    values = [f"; {name} {format_value(curve[-1].value)}" for name, curve in curves_of(run).items()]
    return (
        f"{run.name}: {state}{left}; step {steps_of(run):,}{total} at {_date(job.end_s)}, after "
        f"{seconds_in_words(seconds_of(run))} on {_counted(run.size, 'worker')}, which waited "
        f"{100 * waited_share(run):.0f} % of it{''.join(values)}"
    )


def _state_of(run: Run) -> str:
    """Whether the last job is running, or how it has ended."""
    job = run.jobs[-1]
    lock = run.folder / IN_USE
    is_closed = len(job.endings) == len(job.totals)
    if not is_closed and (FolderLock(lock).is_held() or _outlives_lock(run.folder, lock)):
        return "running"
    if error := next(filter(None, job.endings.values()), ""):
        return f"ended by {error}"
    if _have_last_ranks_closed(run) and job.last_step >= (job.total_steps or 0):
        return "finished"
    if 0 not in job.totals and not is_closed:
        return "unknown without the files of rank 0"
    # A program that exits removes its lock, also if it has not closed its telemetry.
    return "killed" if not is_closed and lock.exists() else "ended"


def _have_last_ranks_closed(run: Run) -> bool:
    """Looks at the ranks that have reached the last step, since a job may have lost the others."""
    job = run.jobs[-1]
    last = len(run.jobs) - 1
    ranks = {mark.rank for mark in run.marks if mark.job == last and mark.step == job.last_step}
    return bool(job.endings) and ranks <= job.endings.keys()


def _outlives_lock(folder: Path, lock: Path) -> bool:
    """Whether a fault-tolerant job continues without rank 0, which had the lock."""
    with suppress(FileNotFoundError):
        written_s = max(path.stat().st_mtime for path in files_of_ranks(folder))
        return time.time() - written_s < _RECENT_S < written_s - lock.stat().st_mtime
    return False


def _date(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s).strftime("%Y-%m-%d %H:%M:%S")


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"
