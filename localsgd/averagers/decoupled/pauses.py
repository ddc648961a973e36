"""``Pauses``: lets checkpoints interrupt asynchronous training, wherever each worker is.

When a checkpoint is due on one worker, the others are at other steps, or already wait for it in a
flush. So once a training has checkpoints, workers tell each other why they have paused before they
do anything together. Checkpoints are saved first, and workers that had another purpose pause again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal, Protocol
from weakref import ref

from localsgd.averagers.decoupled.participant import Participant
from localsgd.comm import MismatchError
from localsgd.comm.errors import name_ranks

# A worker asks for a checkpoint, answers such a request, or the program has made one of the calls.
type Purpose = Literal[
    "ask", "answer", "flush()", "mean()", "save()", "close()", "a change of parameters"
]


class Saver(Protocol):
    """Saves the checkpoints of a training."""

    def save_now(self, *, between_steps: bool) -> None:
        """Saves a checkpoint. Collective; ``between_steps`` is False if the worker was waiting."""

    def poll(self) -> None:
        """Called repeatedly while the worker waits."""


class Pauses:
    """The savers of a training, and the agreement on what workers do in a pause."""

    def __init__(self) -> None:
        # Weak, since they refer to the training. Freed ones stay: not all workers may know.
        self._savers: list[Callable[[], Saver | None]] = []
        self._is_paused = False

    def add(self, saver: Saver) -> int:
        """Adds a saver, in the same order on all workers; returns its number."""
        self._savers.append(ref(saver))
        return len(self._savers) - 1

    def __deepcopy__(self, memo: object) -> Pauses:
        return Pauses()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """A block in which all workers are known to make the same calls."""
        before, self._is_paused = self._is_paused, True
        try:
            yield
        finally:
            self._is_paused = before

    def pause(self, part: Participant, purpose: Purpose, saver: int = 0) -> bool:
        """Waits for all workers, and takes part in the checkpoints that they ask for.

        Args:
            saver: the number of the saver that asks.

        Returns:
            False if a worker calls ``close()`` while others flush: it must flush, and pause again.

        Raises:
            MismatchError: on every worker, if they have made different calls.
        """
        if self._is_paused or not self._savers or part.joined is not None:
            return True
        where = "a flush" if purpose == "flush()" else "a checkpoint"
        while True:
            if purpose == "ask":
                part.meetings.ask()
            part.meetings.meet(where, self._poll)
            given = part.meetings.together(where, lambda: part.comm.collect([purpose, saver]))
            purposes = {each for each, _ in given}
            asking = min((number for each, number in given if each == "ask"), default=None)
            # A worker whose optimizer has other parameters than its averager cannot be saved.
            is_changing = "a change of parameters" in purposes
            if asking is not None and not is_changing:
                self._save(asking, between_steps=purpose in ("ask", "answer"))
            if purpose == "answer" or (purpose == "ask" and (asking == saver or is_changing)):
                return True
            if purposes.isdisjoint(("ask", "answer")):
                break
        if purposes == {"flush()", "close()"}:
            return purpose == "flush()"
        if len(purposes) > 1:
            calls = (
                f"{call} on {name_ranks([r for r, (each, _) in enumerate(given) if each == call])}"
                for call in sorted(purposes)
            )
            raise MismatchError(f"all workers must make the same call, got {', '.join(calls)}")
        return True

    def _poll(self) -> bool:
        for saver in filter(None, (each() for each in self._savers)):
            saver.poll()
        return True

    def _save(self, number: int, *, between_steps: bool) -> None:
        saver = self._savers[number]()
        if saver is None:
            raise MismatchError(
                "all workers must keep their Checkpoints until they have called close(), got a "
                "checkpoint that is due on another worker"
            )
        with self.paused():
            saver.save_now(between_steps=between_steps)
