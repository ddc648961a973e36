"""What a job under torchrun or Slurm has saved before it was started again.

These launchers pass nothing on to a restart, so rank 0 appends each event to a file that outlasts
it: in the folder of torchrun's agent, or in the one from which the batch job was submitted.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from localsgd.operations.progress import Event, Run, Runs, report


def _marks() -> Iterator[tuple[Path, int]]:
    """The file of each launcher that may restart this job, and the number of this attempt."""
    variables = os.environ
    # This is AGENT/attempt_0/RANK/error.json.
    error_file = Path(variables.get("TORCHELASTIC_ERROR_FILE", ""))
    if error_file.match("attempt_*/*/*"):
        attempt = error_file.parents[1]
        yield attempt.with_name("localsgd-saves"), int(attempt.name.removeprefix("attempt_"))
    if "SLURM_JOB_ID" in variables and "SLURM_SUBMIT_DIR" in variables:
        path = Path(variables["SLURM_SUBMIT_DIR"], f".localsgd-saves-{variables['SLURM_JOB_ID']}")
        yield path, int(variables.get("SLURM_RESTART_COUNT") or 0)


def record(event: Event, step: int, folder: Path) -> None:
    """Tells whichever launcher may restart the job."""
    report(event, step, folder)
    for path, attempt in _marks():
        # A job must also train where that folder is not mounted.
        with suppress(OSError), path.open("a") as file:
            file.write(json.dumps([attempt, event, step, str(folder)]) + "\n")


def marked_runs() -> dict[str, Run]:
    """The runs of earlier attempts, by folder."""
    by_folder: dict[str, Run] = {}
    for path, attempt in _marks():
        if not attempt:
            continue
        runs = Runs()
        has_continued = False
        for number, event, step, folder in _entries(path):
            has_continued |= number >= attempt
            if number < attempt:
                runs.note(event, step, folder)
        for folder, run in runs.by_folder.items():
            # The next program of a batch script may begin a new run.
            run.is_finished |= has_continued
            by_folder.setdefault(folder, run)
    return by_folder


def _entries(path: Path) -> Iterator[list[Any]]:
    with suppress(OSError), path.open() as lines:
        for line in lines:
            # A full disk may have cut it off.
            with suppress(ValueError):
                yield json.loads(line)
