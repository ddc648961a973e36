"""One worker's side of a fragment: it publishes copies of its parameters, and applies merges.

parameters = merged + mixing (parameters - merged)      if its copy was a part of that merge
parameters = parameters + (merged - anchor)             if its copy was late, which keeps its work
parameters = merged                                     if its copy was excluded
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from hashlib import sha256
from typing import Any, Literal

import numpy as np

from localsgd.arrays import Arena
from localsgd.averagers.decoupled.records import Record
from localsgd.averagers.decoupled.shared_fragments import NUMBER, SEEN
from localsgd.averagers.streaming.fragment import Fragment
from localsgd.comm.communicator import Array
from localsgd.core.schedules import Streaming

type Taken = Literal["merged", "late", "left out"]
# Copies a merge into arrays, and returns its counters.
type Read = Callable[[Sequence[Array]], list[int]]


# How many steps before the others a copy should be there, so that it is not late.
_MARGIN = 1


class Rhythm:
    """Decides when a worker publishes its next copy of a fragment, so that it is merged soon.

    A merge needs a quorum. A copy that is published long before that is old when it is merged, and
    one that is just too late has to wait for the next merge. So a worker that was early publishes
    later next time, and one that was late publishes in time for the next merge. Workers of the same
    speed thus publish at the same time.

    Attributes:
        due: the step after which the next copy is due.
    """

    def __init__(self, streaming: Streaming, fragment: int) -> None:
        """The first copies of the fragments are due at different steps, as in a round."""
        self._period, self._has_missed = streaming.period, False
        # 0 means a period.
        self._first = fragment * streaming.period // streaming.fragments
        self.begin(0)

    def begin(self, step: int) -> None:
        """Starts again after this step, as all other workers do."""
        self.due, self._has_missed = step + (self._first or self._period), False

    def settle(self, step: int, offered_at: int, early: int = 0) -> None:
        """Notes, after ``step``, that the copy of step ``offered_at`` was merged.

        Args:
            early: the number of steps that the copy was there before the quorum.
        """
        self._has_missed = False
        self.due = offered_at + self._period + max(0, early - _MARGIN)
        while self.due <= step:
            self.due += self._period

    def miss(self, step: int, since: int) -> None:
        """Notes that a merge without a copy of this worker was applied after this step.

        A copy that is published now would wait until the next merge. So the worker publishes
        shortly before that, but does not postpone twice in a row.

        Args:
            since: steps from the previous merge to this one.
        """
        in_time = step + min(since, self._period) - 1 - _MARGIN
        if self.due < in_time:
            self.due = self.due if self._has_missed else in_time
            self._has_missed = not self._has_missed


class Offer:
    """The state of a fragment on one worker.

    Attributes:
        taken, taken_at: the number of the last merge that it applied, and the step after which.
        anchor: the parameters of that merge.
        seen: the number of samples in it and in all before it.
        ready: whether there is new work to offer.
        offered: the merge on which its published copy is based; -1 before the first copy.
        offered_at, tokens: the step after which that copy was made, and its number of samples.
        warned: whether a warning was given that it is stale.
        rhythm: decides when the next copy is due.
    """

    def __init__(
        self, names: Sequence[str], arenas: Sequence[Arena], record: Record, rhythm: Rhythm
    ) -> None:
        """``record`` is where this worker publishes its copy."""
        self._names, self._record, self.rhythm = set(names), record, rhythm
        self.anchor: list[Array] = [np.empty_like(array) for array in record.arrays]
        self._copy = Fragment(names, arenas, _given(record.arrays))
        self._merge = Fragment(names, arenas, _given(self.anchor))
        self._merge.take(arenas)
        self.taken = self.taken_at = self.offered_at = self.tokens = self.seen = 0
        self.ready = self.warned = False
        self.offered = -1
        self._publishing: Future[None] | None = None

    @property
    def tensors(self) -> list[Mapping[str, slice]]:
        """The slice of every parameter in each part."""
        return [{name: part.slice_of(name) for name in part.names} for part in self._merge.parts]

    def publish(
        self,
        arenas: Sequence[Arena],
        step: int,
        samples: int | None,
        counters: Sequence[int],
        then: Callable[[], object],
    ) -> None:
        """Publishes a copy of the parameters, with the other ``counters`` of a copy.

        A copy from a device is completed by a thread, so that training need not wait for it.

        Args:
            then: called once others can read the copy.
        """
        self.finish_publishing()
        words = [self.taken, step, -1 if samples is None else samples, *counters]
        record, copy = self._record, self._copy

        def complete() -> None:
            copy.finish_take()
            record.close(words)
            then()

        record.open()
        if copy.start_take(arenas):
            complete()
        else:
            thread = ThreadPoolExecutor(1, "localsgd copy")
            self._publishing = thread.submit(complete)
            thread.shutdown(wait=False)
        # No merge takes a copy from a flush before the first step, so do not wait for one.
        self.offered = self.taken if step else -1
        self.offered_at, self.tokens = step, samples or 0

    @property
    def is_publishing(self) -> bool:
        """Whether a copy is still on its way from a device."""
        if self._publishing is not None and self._publishing.done():
            self.finish_publishing()
        return self._publishing is not None

    def finish_publishing(self) -> None:
        """Waits until the last copy is published; raises the error that has prevented this."""
        if self._publishing is not None:
            self._publishing.result()
            self._publishing = None

    def take(
        self, arenas: Sequence[Arena], read: Read, step: int, how: Taken, mixing: float | None
    ) -> list[int]:
        """Reads a merge, applies it, and returns its counters.

        Args:
            how: what happened to this worker's copy.
            mixing: how much to keep of the progress since that copy; None keeps all.
        """
        self.finish_publishing()
        # The copy is not needed any more, since later merges are based on this one.
        place = self._record.arrays if how == "late" else self.anchor
        words = read(place)
        if how == "late":
            self._copy.shift(arenas, self.anchor)
            for mine, merged in zip(self.anchor, place, strict=True):
                mine[...] = merged
        elif how == "merged" and mixing is None:
            self._merge.shift(arenas, self._record.arrays)
        else:
            self._merge.give(arenas, mixing or 0.0 if how == "merged" else 0.0)
        self.taken, self.taken_at, self.seen = words[NUMBER], step, words[SEEN]
        self.ready = self.ready and how == "late"
        return words

    def digest(self, arenas: Sequence[Arena]) -> str:
        """SHA-256 of the parameters, in hexadecimal."""
        found = sha256()
        for arena in arenas:
            for name in arena.subset(self._names.intersection(arena)).names:
                found.update(arena.read()[arena.slice_of(name)].view("B").data)
        return found.hexdigest()

    def go_back(self, arenas: Sequence[Arena]) -> None:
        """Resets the parameters to the last merge."""
        self._merge.give(arenas, 0.0)


def _given(arrays: Sequence[Array]) -> Callable[[int, np.dtype[Any]], Array]:
    """Lets a fragment use arrays that exist already."""
    rest = iter(arrays)
    return lambda count, dtype: next(rest)
