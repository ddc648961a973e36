"""The progress bar on rank 0's terminal, with loss, rounds, bytes and the slowest rank.

The slowest rank is found in the other ranks' files on this host, without messages.
"""

from __future__ import annotations

import json
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from localsgd.operations.telemetry.reading import files_of_ranks
from localsgd.operations.telemetry.recorder import plain

if TYPE_CHECKING:
    from rich.progress import Progress as Bar

# The width of the terminal that shows the ranks' output under localsgd run.
TERMINAL = "LOCALSGD_TERMINAL"
_SHOWN_S, _READ_S = 0.1, 1.0


class Waits:
    """How long every rank has waited for others in this job, read from the files in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        # How far each file has been read. What exists already may belong to earlier jobs.
        self._read = {path: path.stat().st_size for path in files_of_ranks(folder)}
        self._waited_s: dict[int, float] = defaultdict(float)

    def slowest(self) -> int | None:
        """The rank that has waited least, so the others wait for it; None if there is only one."""
        for path in files_of_ranks(self._folder):
            rank = int(path.stem.removeprefix("rank-"))
            with path.open("rb") as file:
                file.seek(self._read.get(path, 0))
                whole, newline, _ = file.read().rpartition(b"\n")
            self._read[path] = self._read.get(path, 0) + len(whole) + len(newline)
            for line in filter(bytes.strip, whole.splitlines()):
                entry = json.loads(line)
                if entry["kind"] in ("round", "flush"):
                    self._waited_s[rank] += entry["waited_s"]
        if len(self._waited_s) < 2:
            return None
        return min(self._waited_s, key=lambda rank: self._waited_s[rank])


class Progress:
    """The progress bar."""

    def __init__(self, folder: Path, bar: Bar, total_steps: int | None) -> None:
        self._bar, self._waits, self._total_steps = bar, Waits(folder), total_steps
        self._task = bar.add_task("training", total=total_steps, words="")
        self._shown_at = self._read_at = time.monotonic()
        self._slowest: int | None = None
        bar.start()

    @classmethod
    def on_terminal(
        cls, folder: Path, total_steps: int | None, wanted: bool | None
    ) -> Progress | None:
        """A progress bar; by default only if standard error is a terminal."""
        if wanted is False:
            return None
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn
        from rich.progress import Progress as Bar

        width = os.environ.get(TERMINAL)
        console = Console(stderr=True)
        if width and not console.is_terminal:
            console = Console(stderr=True, force_terminal=True, width=int(width))
            # If the rank is killed, nothing would show the cursor again.
            console.show_cursor = lambda show=True: False  # type: ignore[method-assign]
        if wanted is None and not console.is_terminal:
            return None
        columns = (BarColumn(), MofNCompleteColumn(), TextColumn("{task.fields[words]}"))
        return cls(folder, Bar(*columns, TimeElapsedColumn(), console=console), total_steps)

    def show(
        self, step: int, rounds: int, nbytes: int, loss: Any, others: Sequence[str] = ()
    ) -> None:
        """Updates the bar, at most ten times per second and at the last step.

        Args:
            others: shown instead of the slowest rank, for methods without a barrier.
        """
        now = time.monotonic()
        if now - self._shown_at < _SHOWN_S and step != self._total_steps:
            return
        self._shown_at = now
        if now - self._read_at > _READ_S:
            self._read_at = now
            # The disk may be gone, or have cut a line off.
            with suppress(OSError, ValueError):
                self._slowest = self._waits.slowest()
        words = [f"{rounds} rounds", f"{nbytes / 1e6:,.1f} MB"]
        # There may be no loss, or one that is no number.
        with suppress(TypeError, ValueError):
            words.insert(0, f"loss {float(plain(loss)):.4g}")
        if others:
            words += others
        elif self._slowest is not None:
            words.append(f"slowest: rank {self._slowest}")
        self._bar.update(self._task, completed=step, words=", ".join(words))

    def close(self) -> None:
        self._bar.stop()
