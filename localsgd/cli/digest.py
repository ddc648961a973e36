"""Summarizes the errors of a failed job for its user.

Equal errors are shown once, and the first cause comes before the errors that follow from it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

# If an error has a different message on many ranks, this many are shown.
_MOST_WORDINGS = 8


@dataclass(frozen=True)
class Note:
    """An error or exit that a rank has saved.

    Attributes:
        what: ``"error"``, ``"exit"``, or ``"thread"`` for an error that ended only a thread.
        rank: None for a worker that was started later.
        time_s: the time, in seconds since 1970.
        words: the error without its traceback, ending with a newline.
        follows: whether another rank's failure caused it.
        interrupt: whether Ctrl-C caused it.
        short: the traceback without the library's frames.
        full: the full traceback.
    """

    what: str
    rank: int | None
    time_s: float
    code: int = 1
    words: str = ""
    follows: bool = False
    interrupt: bool = False
    short: str = ""
    full: str = ""
    thread: str = ""

    @property
    def in_a_line(self) -> str:
        """The first line of the error, without the library's name."""
        first = self.words.strip().partition("\n")[0]
        kind, colon, rest = first.partition(":")
        return (kind.rpartition(".")[2] if kind.startswith("localsgd.") else kind) + colon + rest


@dataclass(frozen=True)
class Killed:
    """A rank, if it is known, that a signal has ended on a host; ``how`` is the signal's name.

    ``is_explained`` says that another worker has killed it, and has printed why.
    """

    rank: int | None
    host: str
    how: str
    is_explained: bool = False


def paths_in(folder: Path, suffix: str) -> list[Path]:
    """The files with a suffix such as ``.json``.

    There are none if the folder was removed, for example when temporary files were cleaned up.
    """
    with suppress(FileNotFoundError):
        return [path for path in folder.iterdir() if path.suffix == suffix]
    return []


def records(paths: Iterable[Path]) -> Iterator[tuple[Path, dict[str, Any]]]:
    """The contents of those files that still exist."""
    for path in paths:
        with suppress(FileNotFoundError):
            yield path, json.loads(path.read_text())


def notes_in(folder: Path) -> list[Note]:
    """The notes in a folder, the oldest first."""
    found = [Note(**said) for _, said in records(paths_in(folder, ".json"))]
    return sorted(found, key=lambda note: note.time_s)


def digest(
    notes: Sequence[Note], killed: Killed | None, size: int, *, full: bool = False
) -> list[str]:
    """The summary as messages for the user; empty if there is nothing to report.

    Args:
        notes: the ranks' notes, the oldest first.
        killed: the process that mpirun has named as killed.
        size: the number of ranks.
        full: whether to show frames of the library.
    """
    lines: list[str] = []
    errors = [note for note in notes if note.what == "error"]
    own = [note for note in errors if not note.follows]
    exits = [note for note in notes if note.what == "exit"]
    threads = [note for note in notes if note.what == "thread"]
    for words, who, _ in _grouped(threads, size, lambda x: f"{x.thread!r}: {x.in_a_line}"):
        lines.append(f"a thread of {who} had raised, {words}")
    lines += _errors(own, size, full)
    if killed is not None and killed.rank not in {note.rank for note in own}:
        hint = (
            ", perhaps because memory ran out"
            if killed.how == "SIGKILL" and not killed.is_explained
            else ""
        )
        who = f"a rank on {killed.host}" if killed.rank is None else f"rank {killed.rank}"
        lines.append(f"{who} was ended by {killed.how}{hint}")
    for code, who, _ in _grouped(exits, size, lambda note: str(note.code)):
        lines.append(f"{who} ended with exit code {code}")
    following = [note for note in errors if note.follows]
    if lines:
        for words, who, _ in _grouped(following, size, lambda note: note.in_a_line):
            lines.append(f"{who} then raised: {words}")
    else:
        lines += _errors(following, size, full)
    return lines


def _errors(notes: Sequence[Note], size: int, full: bool) -> Iterator[str]:
    """Errors that were raised at the same place, shown once, with each message once."""

    def place(note: Note) -> str:
        return (note.full if full else note.short).removesuffix(note.words)

    said: set[str] = set()
    for where, who, those in _grouped(notes, size, place):
        those.sort(key=lambda note: note.rank or 0)
        wordings = {words: ranks for words, ranks, _ in _grouped(those, size, lambda x: x.words)}
        if len(wordings) == 1 and wordings.keys() <= said:
            yield f"{who} raised the same:\n{where}".rstrip("\n")
            continue
        said |= wordings.keys()
        lines = [f"{ranks}: {words}" for words, ranks in wordings.items()]
        if len(lines) > _MOST_WORDINGS:
            lines[_MOST_WORDINGS:] = [f"… and {len(lines) - _MOST_WORDINGS} more\n"]
        message = "".join(lines if len(lines) > 1 else wordings)
        yield f"{who} raised:\n{where}{message}".rstrip("\n")


def _grouped(
    notes: Iterable[Note], size: int, key: Callable[[Note], str]
) -> list[tuple[str, str, list[Note]]]:
    """The keys of notes, in the order in which they appear, with their ranks as text."""
    groups: dict[str, list[Note]] = {}
    for note in notes:
        groups.setdefault(key(note), []).append(note)
    return [(key, named([x.rank for x in those], size), those) for key, those in groups.items()]


def named(ranks: Sequence[int | None], size: int) -> str:
    """Ranks as text, such as ``ranks 0-2, 5``."""
    known = sorted({rank for rank in ranks if rank is not None})
    if len(known) == size > 2:
        return f"all {size} ranks"
    spans: list[str] = []
    for _, run in groupby(enumerate(known), lambda pair: pair[1] - pair[0]):
        numbers = [rank for _, rank in run]
        spans += [f"{numbers[0]}-{numbers[-1]}"] if len(numbers) > 2 else map(str, numbers)
    words = [f"rank{'s' if len(known) > 1 else ''} {', '.join(spans)}"] if known else []
    if later := sum(rank is None for rank in ranks):
        words.append("a worker started later" if later == 1 else f"{later} workers started later")
    return " and ".join(words)
