"""``MergeLog``: records a run as lines of JSON, from which it can be replayed bit for bit.

Every worker writes two files: ``owner-NUMBER.jsonl`` has the merges of the fragments that it owns,
and ``worker-NUMBER.jsonl`` the merges that it has applied, and after which of its steps.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from localsgd.averagers.decoupled.merge import Copy, Gathering, weights_of
from localsgd.averagers.decoupled.shared_fragments import round_of, term_of
from localsgd.comm.communicator import Communicator

# The files for a worker's merges as an owner, and for its own training.
KINDS = ("owner", "worker")
# The version of the format. ``History`` also reads formats 2 and 3.
FORMAT = 4
# Limits their memory if nothing reads them.
_MOST_EVENTS = 10_000


def path_of(folder: Path, kind: str, worker: int) -> Path:
    """The file of one worker."""
    return folder / f"{kind}-{worker}.jsonl"


def workers_in(folder: Path) -> list[int]:
    """The workers that have files there."""
    numbers = (path.stem.partition("-")[2] for path in folder.glob(f"{KINDS[-1]}-*.jsonl"))
    return sorted(int(number) for number in numbers if number.isdecimal())


def _next_earlier(folder: Path) -> int:
    """The number of the next folder for files of an earlier run."""
    numbers = (path.name.partition("-")[2] for path in folder.glob("earlier-*"))
    # A user may have renamed one, for example to earlier-1-good.
    return 1 + max((int(number) for number in numbers if number.isdecimal()), default=0)


class MergeLog:
    """Writes one worker's files, if there is a folder.

    Attributes:
        events: new lines for listeners, with their time (``at_s``), until they are removed. They
            include merges in the background.
    """

    def __init__(
        self, folder: Path | None, words: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """``words`` are the settings of the run as text, which are compared in a replay."""
        self._clock, self.events = clock, deque[dict[str, Any]](maxlen=_MOST_EVENTS)
        self._folder, self._words, self._paths = folder, words, dict[str, Path]()

    def begin(self, worker: int, size: int, comm: Communicator) -> None:
        """Writes the settings of the run, and creates the folder if necessary. Collective.

        Files of an earlier run are moved to a subfolder, ``earlier-1`` and so on.

        Args:
            size: the number of original workers.

        Raises:
            OSError: if the files cannot be written.
        """
        if self._folder is None:
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        kept = self._folder / f"earlier-{max(comm.collect(_next_earlier(self._folder)))}"
        for other in workers_in(self._folder):
            # Each worker moves its own files, and any original one those of workers that had
            # joined.
            for kind in KINDS if other == worker or other >= size > worker else ():
                kept.mkdir(exist_ok=True)
                with suppress(FileNotFoundError):
                    path_of(self._folder, kind, other).rename(path_of(kept, kind, other))
        for kind in KINDS:
            self._paths[kind] = path_of(self._folder, kind, worker)
            self._paths[kind].write_text("")
            head = {"kind": "run", "format": FORMAT, "rank": worker, "size": size}
            self._write(kind, {**head, "averager": self._words})

    @property
    def is_written(self) -> bool:
        """Whether files are written."""
        return bool(self._paths)

    def merged(
        self,
        fragment: int,
        number: int,
        copies: Sequence[Copy],
        left_out: Mapping[int, str],
        gathering: Gathering,
        took_s: float,
        *,
        stage: int,
        flushes: int,
    ) -> None:
        """Records merge ``number`` of a fragment, with its copies and those that were excluded.

        Args:
            stage: the stage of a flush (even numbers are last stages); 0 outside of flushes.
            flushes: the number of flushes before the merge.
        """
        merged = [copy for copy in copies if copy.rank not in left_out]
        weights = dict(zip((copy.rank for copy in merged), weights_of(merged), strict=True))
        total = sum(weights.values())
        who = [
            {
                "rank": copy.rank,
                "step": copy.step,
                "tokens": copy.tokens,
                "steps": copy.steps,
                "weight": weights[copy.rank] / total if copy.rank in weights else 0.0,
                **({"left_out": left_out[copy.rank]} if copy.rank in left_out else {}),
            }
            for copy in copies
        ]
        kind = {"kind": "merge in flush", "last": stage % 2 == 0} if stage else {"kind": "merge"}
        place = {"fragment": fragment, "round": round_of(number), "term": term_of(number)}
        place["flushes"] = flushes
        times = {"quorum_s": gathering.quorum_s, "grace_s": gathering.grace_s}
        line = {**kind, **place, "who": who, **times}
        self._write("owner", line)
        self.events.append({**line, "took_s": took_s, "at_s": self._clock()})

    def taken(
        self,
        fragment: int,
        number: int,
        step: int,
        how: str,
        copies: int,
        age: int,
        since: int,
        due: int,
    ) -> None:
        """Records that this worker has applied merge ``number`` of a fragment after a step.

        Args:
            copies: the number of copies in the merge.
            age: steps since the worker published its copy, whether that was in time or not.
            since: steps since the worker applied the previous merge.
            due: the step after which its next copy is due.
        """
        place = {"fragment": fragment, "round": round_of(number), "step": step}
        line = {"kind": "take", **place, "how": how}
        self._write("worker", {**line, "due": due})
        known = {"copies": copies, "age": age, "since": since, "at_s": self._clock()}
        self.events.append({**line, **known})

    def joined(self, step: int, rounds: Sequence[int], data: Mapping[str, Any] | None) -> None:
        """Records after which step this worker has joined, with which merges and data position."""
        self._write("worker", {"kind": "come", "step": step, "rounds": [*rounds], "data": data})

    def gives(self) -> None:
        """Records that this worker publishes its last progress, in its own flush."""
        self._write("worker", {"kind": "give"})

    def flushed(self, step: int, rounds: Sequence[int], digests: Sequence[str]) -> None:
        """Records the merges and digests of this worker after a flush."""
        self._write("owner", {"kind": "flush", "step": step})
        line = {"kind": "flush", "step": step, "rounds": [*rounds], "digests": [*digests]}
        self._write("worker", line)

    def _write(self, kind: str, line: Mapping[str, Any]) -> None:
        # Opening the file for each line loses nothing, and there are few lines.
        if kind in self._paths:
            with self._paths[kind].open("a") as file:
                file.write(json.dumps(line) + "\n")
