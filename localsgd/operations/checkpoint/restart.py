"""Makes sure that a job which its launcher has started again does not train from the beginning.

That would happen if the disk with its checkpoints is missing, if the program gives its folder a new
name at each start, or if it does not load.
"""

from __future__ import annotations

import sys
from dataclasses import astuple, dataclass, field
from pathlib import Path

from localsgd.comm.communicator import Communicator
from localsgd.operations.checkpoint.folder import CheckpointError
from localsgd.operations.checkpoint.restart_marks import marked_runs, record
from localsgd.operations.progress import Event, Run, earlier_runs


@dataclass
class _Process:
    """What all ``Checkpoints`` of this process have done, since a program may have several.

    Attributes:
        continues: whether it is certain that the program continues where it was.
        folders: those which it has loaded or saved to.
    """

    continues: bool = False
    folders: set[Path] = field(default_factory=set)


_PROCESS = _Process()


class RestartCheck:
    """Compares what one ``Checkpoints`` does with what the job did before, and reports it."""

    def __init__(self, folder: Path, comm: Communicator) -> None:
        """Collective."""
        self._folder = folder
        self._comm = comm
        self._earlier = earlier_runs() or _marked_on_any_host(comm)
        self._loaded_step: int | None = None
        self._has_begun = False

    def note_load(self, step: int | None) -> None:
        """Raises CheckpointError if nothing was loaded, although the job has saved. Collective."""
        if self._earlier:
            run = self._earlier.get(str(self._folder))
            problem = ""
            is_first = self._folder not in _PROCESS.folders
            if step is None and is_first and run is not None and run.saved_step >= 0:
                problem = (
                    f"this job had step {run.saved_step} in {self._folder} before its restart, but "
                    "finds no checkpoint there, and would start over: is the disk mounted?"
                )
            # Hosts may have different paths.
            are_known, problems = zip(*self._comm.collect([run is not None, problem]), strict=True)
            if any(problems):
                raise CheckpointError(next(filter(None, problems)))
            _PROCESS.continues |= any(are_known)
        if step is not None:
            self._loaded_step = step
            _PROCESS.folders.add(self._folder)

    def require_progress(self, step: int) -> None:
        """Raises CheckpointError if the first step shows that an unfinished run starts over."""
        own = self._earlier.get(str(self._folder))
        # A program may write a folder at every start, such as one with its initial weights.
        is_repeated = own is not None and own.is_finished
        if _PROCESS.continues or self._loaded_step is not None or is_repeated:
            return
        for folder, run in self._earlier.items():
            if run.saved_step >= 0 and not run.is_finished and step <= run.first_step:
                raise CheckpointError(
                    f"this job had step {run.saved_step} in {folder} before its restart, but is at "
                    f"step {step} in {self._folder}, and would start over: use the same folder at "
                    "every start, and call load()"
                )

    def begin(self, step: int) -> None:
        """Notes that the job is going to save to the folder, and is at this step."""
        self._has_begun = True
        _PROCESS.continues = True
        _PROCESS.folders.add(self._folder)
        if self._loaded_step is None:
            self._report("began at", step)
        else:
            self._report("resumed", self._loaded_step)

    def interrupt(self) -> None:
        """Notes that the job was asked to stop, so its run is not finished."""
        self._has_begun = False

    def finish(self, step: int | None) -> None:
        """Notes that the program has closed the folder, unless it handles an exception."""
        if self._has_begun and step is not None and sys.exc_info()[0] is None:
            self._report("finished at", step)
        self._has_begun = False

    def _report(self, event: Event, step: int) -> None:
        if self._comm.rank == 0:
            record(event, step, self._folder)


def _marked_on_any_host(comm: Communicator) -> dict[str, Run]:
    """Rank 0 may have been on another host. Collective."""
    runs = marked_runs() if comm.local_rank == 0 else {}
    of_ranks = comm.collect({folder: astuple(run) for folder, run in runs.items()})
    return {folder: Run(*fields) for marked in of_ranks for folder, fields in marked.items()}
