"""What a job under ``--restarts`` tells its launcher about checkpoints, and a restart gets back.

The job prints lines on standard error, since the launcher may be on another host. They do not go
through ``logging``, which the program may have set up in any way.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Literal
from urllib.parse import quote, unquote

# The variable with the runs of earlier attempts.
RUNS = "LOCALSGD_RUNS"
LINE = re.compile(rb"localsgd: (began at|resumed|saved|finished at) step (\d+) in ([^\r\n]+)\r?\n")
# A sweep may have more folders than fit into a variable, so only the last ones are passed on.
_MOST_RUNS = 16

type Event = Literal["began at", "resumed", "saved", "finished at"]


@dataclass
class Run:
    """What a job has done in one folder of checkpoints.

    Attributes:
        first_step: the step at which the job began to use the folder.
        saved_step: that of its last checkpoint; -1 if it has none.
        is_finished: whether the program has closed its ``Checkpoints`` without an error.
    """

    first_step: int
    saved_step: int = -1
    is_finished: bool = False


class Runs:
    """The launcher's record of a job's runs, over all attempts."""

    def __init__(self) -> None:
        self.by_folder: dict[str, Run] = {}

    def note(self, event: str, step: int, folder: str) -> None:
        """Takes the parts of a ``LINE``."""
        run = self.by_folder.pop(folder, Run(step))
        if event == "began at" and step <= run.first_step:
            run = Run(step)
        if event in ("resumed", "saved"):
            run.saved_step = step
        run.is_finished = event == "finished at"
        self.by_folder[folder] = run
        if len(self.by_folder) > _MOST_RUNS:
            del self.by_folder[next(iter(self.by_folder))]

    @property
    def last_saved(self) -> tuple[str, int]:
        """The last used folder that has a checkpoint, and the step of that; -1 if none has one."""
        saved = ((folder, run.saved_step) for folder, run in reversed(self.by_folder.items()))
        return next(((folder, step) for folder, step in saved if step >= 0), ("", -1))

    def encoded(self) -> str:
        """The value of ``RUNS``."""
        return quote(json.dumps({name: astuple(run) for name, run in self.by_folder.items()}))


def earlier_runs() -> dict[str, Run]:
    """The runs of this job before its restart, by folder."""
    runs = json.loads(unquote(os.environ.get(RUNS) or "{}"))
    return {folder: Run(*fields) for folder, fields in runs.items()}


def report(event: Event, step: int, folder: Path) -> None:
    """Tells the launcher, if that may restart the job."""
    if "LOCALSGD_RESTART" in os.environ:
        with suppress(OSError):
            os.write(2, os.fsencode(f"localsgd: {event} step {step} in {folder}\n"))
