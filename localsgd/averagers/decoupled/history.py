"""Recorded runs: finds them, and reads the files that their workers have written.

``LOCALSGD_REPLAY`` names the folder of a run, so that a program can be replayed without a change:
an averager with ``log=`` then reads its record from there and writes none.

If an owner was lost, another worker may have repeated a merge that no worker had seen. Then the
last one counts.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, NoReturn

from localsgd.averagers.decoupled.merge_log import FORMAT, path_of, workers_in
from localsgd.checks import read_json_lines

REPLAY, NOTES = "LOCALSGD_REPLAY", "LOCALSGD_REPLAY_NOTES"
_FIRST = path_of(Path(), "owner", 0).name
# A line of a worker's file, as ``MergeLog`` has written it.
type Line = Mapping[str, Any]


@dataclass(frozen=True)
class Replayed:
    """How far a record was replayed, by the original workers or by one that joined later.

    Attributes:
        folder: the folder of the record.
        flushes: the number of flushes that were repeated with equal parameters.
        recorded: the number of flushes in the record.
        worker: the worker that joined later; 0 for the original workers.
    """

    folder: str
    flushes: int
    recorded: int
    worker: int = 0

    def save(self) -> None:
        """Writes this to a file, if ``localsgd replay`` wants it."""
        notes = Path(os.environ.get(NOTES, ""))
        if NOTES in os.environ and notes.is_dir():
            # A path may be too long for a file's name.
            name = sha256(f"{self.folder} {self.worker}".encode()).hexdigest()
            unfinished = notes / f"{name}.part"
            unfinished.write_text(json.dumps(asdict(self)))
            unfinished.rename(notes / f"{name}.json")


def noted_in(notes: Path) -> list[Replayed]:
    """The saved progress of all replayed records."""
    return [Replayed(**json.loads(path.read_text())) for path in sorted(notes.glob("*.json"))]


def records_in(run: Path) -> dict[Path, int]:
    """The record in a folder, or those in its subfolders, one for each averager.

    Returns:
        The number of original workers by folder.

    Raises:
        FileNotFoundError: if there is none.
        ValueError: for a file that is not a record.
    """
    folders = (
        [run] if (run / _FIRST).exists() else sorted(p.parent for p in run.glob(f"*/{_FIRST}"))
    )
    if not folders:
        raise FileNotFoundError(
            f"a run to replay must be a folder that log= has written, with {_FIRST}, got {run}"
        )
    return {folder: size_of(folder) for folder in folders}


def chosen_folders(log: Path | None, replay: Path | None) -> tuple[Path | None, Path | None]:
    """The folders to write to and to replay, given what the program asks for.

    Raises:
        FileNotFoundError: if the run has no record of an averager with this log.
    """
    run = os.environ.get(REPLAY)
    if not run or log is None:
        return log, replay
    found = records_in(Path(run))
    for folder in (Path(run), Path(run) / log.name):
        if folder in found:
            return None, folder
    raise FileNotFoundError(
        f"{run} must have a record of the averager with log={str(log)!r}, in a folder of that "
        f"name, got {sorted(folder.name for folder in found)}"
    )


class Part:
    """What one worker did, as lines of its file.

    Attributes:
        joined: how it joined; None for an original worker.
        takes: the merges that it applied. In its own flush, a worker that joined later first
            publishes its progress and applies merges, so it also has "give" and "flush" here.
        flushes: its flushes.
        given: the last merge of each fragment that contains a copy of it.
        end: the last of its steps that is known.
    """

    def __init__(self, lines: Sequence[Line], *, is_later: bool) -> None:
        kinds = ("take", "give", "flush") if is_later else ("take",)
        self.joined = next((line for line in lines if line["kind"] == "come"), None)
        self.takes = [line for line in lines if line["kind"] in kinds]
        self.flushes = [line for line in lines if line["kind"] == "flush"]
        self.given = dict[int, int]()
        steps = [line["step"] for line in lines if line["kind"] in ("come", "take")]
        self.end = max(steps, default=0)

    @property
    def flushed_at(self) -> int:
        """The step of its last flush; 0 without one."""
        return 0 if not self.flushes else self.flushes[-1]["step"] or 0

    @property
    def has_gone_on(self) -> bool:
        """Whether it took steps after its last flush."""
        return not self.flushes or self.end > self.flushed_at

    @property
    def had(self) -> list[tuple[int, int]]:
        """Fragment and number of each merge that it had, for which the next merge must wait."""
        found = [(take["fragment"], take["round"]) for take in self.takes if "round" in take]
        if self.joined is not None:
            ends = (self.joined, *self.flushes)
            found += [place for line in ends for place in enumerate(line["rounds"])]
        return found


@dataclass(frozen=True)
class Planned:
    """A recorded merge.

    Attributes:
        number: the number of the fragment's merge, from 1.
        steps: the step at which each copy was made, by rank.
        flushes: the number of flushes before the merge.
        stage: the stage of a flush, 1 or 2; None outside of flushes.
        changes_owner: whether another worker has taken over the fragment before it.
    """

    number: int
    steps: Mapping[int, int]
    flushes: int
    stage: int | None
    changes_owner: bool


class History:
    """The record of one run.

    Attributes:
        folder: the folder of the run.
        size: the number of original workers.
        parts: what every worker did, by number.
        merges: the merges of every fragment, in order.
        flushes_average: whether a flush ended with the mean. In format 2, it took an outer step.
        rounds_mean: whether a mean of 16 bits was rounded before the outer step, as up to format 3.
    """

    def __init__(self, folder: Path, size: int | None, words: str) -> None:
        """
        Args:
            size: the number of original workers; None if it is not known.
            words: the settings of the run as text, which must match.

        Raises:
            FileNotFoundError: if a worker's file is missing.
            ValueError: if the settings differ, or a line cannot be read.
        """
        self.folder, self.size = folder, size_of(folder) if size is None else size
        self._words, self.flushes_average, self.rounds_mean = words, True, False
        later = [worker for worker in workers_in(folder) if worker >= self.size]
        self.parts = {
            worker: Part(self._lines("worker", worker), is_later=worker >= self.size)
            for worker in (*range(self.size), *later)
        }
        self.merges: dict[int, list[Planned]] = {}
        merges = _effective_merges([self._lines("owner", worker) for worker in self.parts])
        for (fragment, number), line in sorted(merges.items()):
            steps = {entry["rank"]: entry["step"] for entry in line["who"]}
            for worker, step in steps.items():
                part = self.parts.get(worker) or self._missing(path_of(folder, "worker", worker))
                part.given[fragment], part.end = number, max(part.end, step)
            stage = None if line["kind"] == "merge" else 2 if line["last"] else 1
            before = merges.get((fragment, number - 1), line)
            changes_owner = before["term"] != line["term"]
            planned = Planned(number, steps, line["flushes"], stage, changes_owner)
            self.merges.setdefault(fragment, []).append(planned)

    @property
    def later(self) -> dict[int, Line]:
        """The workers that joined later, by number."""
        return {each: part.joined for each, part in self.parts.items() if part.joined is not None}

    def _lines(self, kind: str, worker: int) -> list[Line]:
        path = path_of(self.folder, kind, worker)
        if not path.exists():
            self._missing(path)
        lines = lines_of(path)
        if not lines:
            raise ValueError(f"{path} must begin with the settings of the run, got no whole line")
        head = lines[0]
        given = (head.get("size"), head.get("averager"))
        if given != (self.size, self._words):
            raise ValueError(
                f"a run must be replayed with its own settings, size {given[0]} and {given[1]}, "
                f"got size {self.size} and {self._words}"
            )
        if head.get("format") not in range(2, FORMAT + 1):
            raise ValueError(f"{path} must have format 2 to {FORMAT}, got {head.get('format')}")
        self.flushes_average, self.rounds_mean = head["format"] > 2, head["format"] < 4
        return lines[1:]

    def _missing(self, path: Path) -> NoReturn:
        raise FileNotFoundError(
            f"a run to replay must have the files of all its workers, got no {path.name} in "
            f"{self.folder}"
        )


def size_of(folder: Path) -> int:
    """The number of original workers of a run.

    Raises:
        FileNotFoundError: if there is no record.
        ValueError: for a file that is not a record.
    """
    return _setting(folder, "size")


def leaves_out_frozen(folder: Path) -> bool:
    """Whether the fragments of a run are without frozen parameters; errors as in ``size_of``."""
    return _setting(folder, "format") >= 4


def _setting(folder: Path, name: str) -> int:
    path = path_of(folder, "owner", 0)
    try:
        return int(next(read_json_lines(path))[1][name])
    except (KeyError, OverflowError, StopIteration, TypeError, ValueError) as error:
        raise ValueError(f"{path} must begin with the settings of the run, got {error!r}") from None


def lines_of(path: Path) -> list[Line]:
    """The lines that a worker has written; raises ValueError for a line that is not JSON."""
    # An incomplete last line was written by a worker that was killed, so no other worker knows of
    # it.
    return [line for _, line in read_json_lines(path, unended=False)]


def _effective_merges(files: Sequence[Sequence[Line]]) -> dict[tuple[int, int], Line]:
    """The lines of merges, by fragment and round, without merges that no worker had seen."""
    found: dict[tuple[int, int], Line] = {}
    begun: dict[tuple[int, int], int] = {}
    for line in (line for lines in files for line in lines if line["kind"] != "flush"):
        fragment, number, term = line["fragment"], int(line["round"]), line["term"]
        before = found.get((fragment, number))
        if before is None or before["term"] < term:
            found[fragment, number] = line
        begun[fragment, term] = min(number, begun.get((fragment, term), number))
    # Leaves out merges that were not published yet when another owner took over.
    return {
        (fragment, number): line
        for (fragment, number), line in found.items()
        if not any(
            of == fragment and term > line["term"] and first <= number
            for (of, term), first in begun.items()
        )
    }
