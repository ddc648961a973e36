"""``Replay``: what one worker did in a recorded run, and how far it has repeated it.

An original worker that was lost repeats its recorded steps, and then trains normally. A worker that
joined later joins again, and ends where it ended.

An owner publishes the next merge of a fragment only when all workers that applied the last one have
it. A worker copies a merge as soon as it appears, even while it waits for something else, and
applies it after the recorded step. So workers never wait in a circle, whatever the order of
messages was.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from localsgd.averagers.decoupled.history import History, Line, Planned, Replayed
from localsgd.averagers.decoupled.mirror import Mirror
from localsgd.averagers.decoupled.roster import AT_STEP, HAD
from localsgd.averagers.decoupled.shared_fragments import FLUSHED, NUMBER, round_of
from localsgd.comm import MismatchError
from localsgd.comm.communicator import Array, Communicator


class Replay:
    """The recorded steps of one worker.

    Attributes:
        history: the whole record.
        part: what this worker did.
        merges: the merges of every fragment that were not repeated yet; only its owner uses them.
        flushes: this worker's flushes, in order.
        flushed: the number of flushes that were repeated.
        lost_after: the step after which the worker was lost; None if it was not.
        gives: whether it is publishing its last progress, in its own flush.
    """

    def __init__(self, folder: Path, comm: Communicator, words: str) -> None:
        """
        Args:
            words: the settings of the run as text.

        Raises:
            FileNotFoundError, ValueError: as ``History``, and if this worker is not in the record.
        """
        call = comm.called
        self.history = history = History(folder, comm.size if call is None else None, words)
        self._worker = worker = comm.rank if call is None else call.facts["worker"]
        if worker not in history.parts:
            raise ValueError(
                f"only workers that joined the recorded run can join a replay, got another one "
                f"that wants to replay {folder}"
            )
        self.part = part = history.parts[worker]
        self.merges: dict[int, deque[Planned]] = defaultdict(deque)
        self.merges.update((index, deque(merges)) for index, merges in history.merges.items())
        self.flushed, self.gives, self._takes = 0, False, deque(part.takes)
        self._takers: dict[tuple[int, int], list[int]] = defaultdict(list)
        for other, its in history.parts.items():
            for place in its.had:
                self._takers[place].append(other)
        # The merges to copy, and the copied ones, which are not applied yet.
        self._wanted: dict[int, deque[int]] = defaultdict(deque)
        for fragment, number in sorted({*part.had}):
            self._wanted[fragment].append(number)
        self._copies: dict[tuple[int, int], tuple[list[int], list[Array]]] = {}

        founders = [history.parts[other] for other in range(history.size)]
        longest = max((founder.flushes for founder in founders), key=len)
        # Whether this worker continued after the last flush, so that its end is not recorded.
        self._is_open = part.has_gone_on
        missing: Sequence[Line] = ()
        if worker < history.size:
            last = [founder for founder in founders if len(founder.flushes) == len(longest)]
            self._is_open = any(founder.has_gone_on for founder in last)
            missing = longest[len(part.flushes) :]
        # A lost worker takes part in the others' later flushes, too.
        self.flushes = [*part.flushes, *({**line, "step": None} for line in missing)]
        was_lost = bool(missing) or (self._is_open and bool(history.later))
        self.lost_after = max(part.end, part.flushed_at) if was_lost else None
        self._notes = comm.rank == 0
        self._note()

    def show_merges(self, mirror: Mirror) -> None:
        """Shows others which merges this worker has; call it before they see this worker."""
        self._mirror, self._shared, self._page = mirror, mirror.shared, mirror.roster.page
        if self.part.joined is not None:
            # Until it joins, it does not have even the first merge.
            self._page[HAD:] = -1

    def copy_merges(self) -> None:
        """Copies every merge that this worker needs next and that is published.

        Raises:
            MismatchError: if a later one has replaced it.
        """
        for fragment, numbers in self._wanted.items():
            record = self._shared.merged[fragment].newest
            number = round_of(record.word(NUMBER))
            if not numbers or number < numbers[0] or record.word(FLUSHED) < 0:
                continue
            if number > numbers[0]:
                raise MismatchError(
                    f"merge {numbers[0]} of fragment {fragment} must stay until all workers that "
                    f"applied it in the recorded run have it, got merge {number}"
                )
            parts = len(self._shared.shapes[fragment])
            arrays = [np.empty_like(array) for array in record.arrays[:parts]]
            words = record.read(arrays)
            if words is not None and round_of(words[NUMBER]) == numbers[0]:
                self._copies[fragment, numbers.popleft()] = words, arrays
                self._page[HAD + fragment] = words[NUMBER]
                self._mirror.wake()

    def has(self, fragment: int, number: int) -> bool:
        """Whether a merge was copied, and not yet applied."""
        return (fragment, number) in self._copies

    def read(self, fragment: int, number: int, into: Sequence[Array]) -> list[int]:
        """Copies a merge ``into`` arrays, which frees it, and returns its counters."""
        words, arrays = self._copies[fragment, number]
        if into:
            del self._copies[fragment, number]
        for target, array in zip(into, arrays, strict=False):
            target[...] = array
        return words

    def missed(self) -> list[int]:
        """The original workers that were lost before they had repeated all their recorded steps."""
        roster, parts = self._mirror.roster, self.history.parts
        return [
            worker
            for worker in roster.founders
            if worker in roster.lost and roster.pages[worker][AT_STEP] < parts[worker].end
        ]

    def repeats(self, step: int) -> bool:
        """Whether the worker repeats this step. If it was lost before, it trains normally."""
        return self.lost_after is None or step <= self.lost_after

    def next_take(self, fragment: int, step: int, newest: int) -> int | None:
        """The merge that this worker must apply after a step; None if there is none.

        Args:
            newest: the last existing merge. While it ``gives``, the worker does not wait for later
                ones.
        """
        take = self._takes[0] if self._next_kind == "take" else {}
        if (take.get("fragment"), take.get("step")) != (fragment, step):
            return None
        return None if self.gives and newest < take["round"] else take["round"]

    def took(self) -> int:
        """Notes that the merge was applied; returns the step after which the next copy is due."""
        return int(self._takes.popleft()["due"])

    def takers(self, fragment: int, number: int) -> Sequence[int]:
        """The workers that had a merge."""
        return self._takers[fragment, number]

    def next_merge(self, fragment: int, stage: int | None = None) -> Planned | None:
        """The next merge of a fragment, if it belongs to this stage of the next flush.

        Without ``stage``, if it comes before that flush.
        """
        planned = next(iter(self.merges[fragment]), None)
        if planned is None or planned.stage != stage or planned.flushes > self.flushed:
            return None
        return planned

    @property
    def is_over(self) -> bool:
        """Whether all flushes were repeated."""
        return self.flushed == len(self.flushes)

    @property
    def has_given(self) -> bool:
        """Whether it has applied all merges of the time in which it ``gives``."""
        return self._next_kind != "take"

    @property
    def _next_kind(self) -> str:
        return self._takes[0]["kind"] if self._takes else ""

    def ends_at(self, step: int) -> bool:
        """Whether this worker was lost after that step, and has repeated everything."""
        return self.lost_after is not None and step >= self.lost_after and not self._takes

    def begin_flush(self, step: int) -> None:
        """Raises MismatchError unless a flush was recorded after this step of this worker."""
        words = f"flush {self.flushed + 1} of {self.history.folder}"
        if self.is_over and not self._is_open:
            raise MismatchError(
                f"{words} must be in the record, which ends before: got one after step {step} of "
                f"rank {self._worker}"
            )
        recorded = None if self.is_over else self.flushes[self.flushed]["step"]
        if recorded is not None and step != recorded:
            raise MismatchError(
                f"{words} must come after step {recorded} of rank {self._worker}, got step {step}"
            )
        if self._next_kind == "give":
            self._takes.popleft()
            self.gives = True

    def end_flush(self, digests: Sequence[str], comm: Communicator) -> None:
        """Compares the parameters after a repeated flush with the record. Collective.

        Args:
            digests: digests of this worker's fragments.

        Raises:
            MismatchError: on every rank, if a digest differs.
        """
        if self.is_over:
            # The end of this flush was not recorded.
            return
        recorded = self.flushes[self.flushed]
        pairs = enumerate(zip(recorded["digests"], digests, strict=True))
        differing = [index for index, (theirs, own) in pairs if theirs != own]
        wrong = [
            f"fragment {', '.join(map(str, fragments))} on rank {rank} after its step {step}"
            for rank, step, fragments in comm.collect([self._worker, recorded["step"], differing])
            if fragments
        ]
        if wrong:
            raise MismatchError(
                f"flush {self.flushed + 1} of {self.history.folder} must end with the digests "
                f"of its record, got others: {'; '.join(wrong)}"
            )
        self.flushed, self.gives = self.flushed + 1, False
        if self._next_kind == "flush":
            self._takes.popleft()
        self._note()

    def _note(self) -> None:
        if self._notes:
            folder, recorded = str(self.history.folder), len(self.flushes)
            Replayed(folder, self.flushed, recorded, self._worker).save()
