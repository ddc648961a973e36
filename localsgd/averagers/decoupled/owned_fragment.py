"""``OwnedFragment``: a fragment on the worker that owns and merges it.

A worker publishes one copy of a fragment for each merge that it has applied, and does not overwrite
it before the next merge. So the owner reads copies where they are, and no worker waits. The owner's
state is stored with the merged fragment, so another worker can take over.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from localsgd.averagers.decoupled.merge import Copy, Gathering, Merged
from localsgd.averagers.decoupled.merge_log import MergeLog
from localsgd.averagers.decoupled.mirror import Mirror
from localsgd.averagers.decoupled.replay import Replay
from localsgd.averagers.decoupled.roster import HAD, PHASE, PROCESS, RESTS
from localsgd.averagers.decoupled.shared_fragments import (
    BASE,
    FLUSHED,
    NUMBER,
    OUTER_STEPS,
    SEEN,
    STAGE,
    STEP,
    STEP_NS,
    STEPS,
    TOKENS,
    WHOLE,
    Mark,
    numbered,
    round_of,
    term_of,
)
from localsgd.comm import MismatchError, RankFailure
from localsgd.comm.support.log import log


class OwnedFragment:
    """A fragment, and what its owner does with it.

    Attributes:
        state: the merged fragment.
        number: the number of the last merge.
    """

    def __init__(
        self, index: int, mirror: Mirror, state: Merged, gathering: Gathering, log: MergeLog
    ) -> None:
        """Starts with the given state."""
        self._index, self._mirror, self._log = index, mirror, log
        self._shared, self._roster = mirror.shared, mirror.roster
        self._twin = mirror.shared.merged[index]
        self.state, self._gathering, self._now = state, gathering, mirror.roster.now
        self.number = self._term = self._flushed = 0
        self._marks = dict[int, Mark]()
        # When each worker's copy was first seen.
        self._since = dict[int, float]()
        self._sync_s = 0.0

    def take_over(self) -> None:
        """Continues from the last merge of another owner."""
        record = self._twin.newest
        words = record.words()
        if words is None:
            raise RuntimeError(
                f"fragment {self._index} was written by a worker that does not own it"
            )
        self.state.use(record.arrays)
        self.number, self._flushed = words[NUMBER], words[FLUSHED]
        self.state.steps, self.state.tokens = words[OUTER_STEPS], words[SEEN]
        self._marks = self._shared.marks_in(words)
        self._term = term_of(self.number) + 1
        if words[WHOLE] < self.number and len(record.arrays) > len(self.state.anchor):
            at = round_of(words[WHOLE])
            kept = f"that of merge {at}" if words[WHOLE] >= 0 else "new"
            log.warning(
                f"fragment {self._index} continues from merge {round_of(self.number)}; "
                f"its outer optimizer's state is {kept}, because workers with a newer one are lost"
            )

    def last_state(self) -> dict[str, Any]:
        """The ``state_dict`` of the last merge that this host has of another owner."""
        arrays = [np.empty_like(array) for array in self._twin.newest.arrays]
        words = self._twin.read(arrays)
        self.state.use(arrays)
        self.state.steps, self.state.tokens = words[OUTER_STEPS], words[SEEN]
        return self.state.state_dict()

    def show(self, number: int) -> None:
        """Publishes the state, which was created or loaded, as merge ``number``."""
        self.number, self._term = number, term_of(number)
        with self._twin.lock:
            self.state.move_to(self._twin.open().arrays)
            self._twin.close(self._words())
        self._mirror.wake()

    def look(self) -> bool:
        """Merges if it is time; returns whether it did."""
        if not self.is_shown():
            return False
        roster = self._roster
        self._shared.forget(self._index, roster.lost.difference(roster.founders))
        found, gathering, now = self.ready(), self._gathering, self._now()
        self._since = {rank: self._since.get(rank, now) for rank in found}
        if not found:
            # This is the usual case.
            return False
        gathering.size = self._taking_part(found)
        over = gathering.is_over(len(found), now, self.step_s, self._sync_s)
        return over and self._merge(self._copies(found))

    def repeat(self, replay: Replay) -> bool:
        """Repeats a recorded merge, if its copies are there and the last one is not needed."""
        if not self.is_shown():
            return False
        planned, ready = replay.next_merge(self._index), self.ready()
        if planned is None or not self._may_repeat(planned.steps, ready, replay):
            return False
        copies = self._copies({rank: ready[rank] for rank in sorted(planned.steps)})
        found = {copy.rank: copy.step for copy in copies}
        if found != dict(planned.steps):
            raise MismatchError(
                f"merge {planned.number} of fragment {self._index} must be repeated as recorded, "
                f"with copies of the steps {dict(planned.steps)} by rank, got {found}"
            )
        replay.merges[self._index].popleft()
        if planned.changes_owner:
            self.state.start = []
        return self._merge(copies)

    def flush(self, stage: int, replay: Replay | None) -> None:
        """Does a stage of a flush, unless it is done already or copies are missing.

        The first stage merges the copies that are ready, if they are a quorum. The last one
        averages the copies that all workers have published for it. If there is nothing to merge, it
        only notes that the stage is done.
        """
        if not self.is_shown() or self._flushed >= stage:
            return
        last = stage % 2 == 0
        if last and not self._all_offered(stage):
            return
        # Only now are the copies of all workers there.
        found = self.ready()
        self._gathering.size = self._taking_part(found)
        merges = last or self._gathering.has_quorum(len(found))
        if replay is not None:
            planned = replay.next_merge(self._index, 2 if last else 1)
            merges = planned is not None
            if planned is not None:
                if not self._may_repeat(planned.steps, found, replay):
                    return
                found = {rank: words for rank, words in found.items() if rank in planned.steps}
                replay.merges[self._index].popleft()
        self._flushed = stage
        averages = last and (replay is None or replay.history.flushes_average)
        if not merges or not self._merge(self._copies(found), stage, averages=averages):
            self._twin.newest.note(FLUSHED, stage)
            self._mirror.wake()

    @property
    def step_s(self) -> float:
        """The usual time of a step: the median over the workers."""
        records = self._shared.published[self._index].values()
        times = sorted(record.word(STEP_NS) for record in records)
        return times[len(times) // 2] * 1e-9

    def ready(self) -> dict[int, list[int]]:
        """The counters of the copies that are ready for the next merge, by rank, sorted.

        A copy does not change until that merge, so nothing is read twice.
        """
        found, lost = dict[int, list[int]](), self._roster.lost
        for rank, record in sorted(self._shared.published[self._index].items()):
            words = None if rank in lost else record.words()
            if words is not None and words[STEP] and words[BASE] == self.number:
                found[rank] = words
        return found

    def _may_repeat(self, ranks: Collection[int], ready: Collection[int], replay: Replay) -> bool:
        """Whether these copies are published, and all workers that applied the last merge have it.

        Raises:
            RankFailure: if one of these workers is lost.
        """
        pages, missing = self._roster.pages, {*ranks}.difference(ready)
        for rank in replay.takers(self._index, round_of(self.number)):
            page = pages.get(rank)
            if page is None or not page[PROCESS] or page[HAD + self._index] < self.number:
                missing.add(rank)
        if missing & self._roster.lost:
            raise RankFailure(
                f"a replay must not lose workers, got {sorted(self._roster.lost)}", []
            )
        return not missing

    def _taking_part(self, ready: Mapping[int, object]) -> int:
        """The number of workers that are expected to publish a copy.

        A worker that joined later counts once it has published one. Near its end, it counts only as
        long as it still has something to publish.
        """
        roster, published = self._roster, self._shared.published[self._index]
        pages = roster.pages
        goes_on = (each for each in published if not (pages[each][RESTS] or pages[each][PHASE]))
        return len({*roster.founders, *ready, *goes_on}.intersection(roster.live)) or 1

    def _all_offered(self, stage: int) -> bool:
        published = self._shared.published[self._index]
        return all(
            rank in published
            and published[rank].word(STAGE) >= stage
            and published[rank].words() is not None
            for rank in self._roster.present
        )

    def _copies(self, ready: Mapping[int, Sequence[int]]) -> list[Copy]:
        published = self._shared.published[self._index]
        copies = [
            Copy(
                rank,
                words[STEP],
                words[TOKENS],
                words[STEPS],
                published[rank].arrays,
                self._roster.host_of(rank),
            )
            for rank, words in ready.items()
        ]
        if len({copy.tokens < 0 for copy in copies if copy.steps}) > 1:
            none = [copy.rank for copy in copies if copy.steps and copy.tokens < 0]
            raise MismatchError(
                f"all workers must record samples, or none, got {self._roster.kind}s {none} without"
            )
        # Without recorded samples, steps are counted instead.
        return [copy if copy.tokens >= 0 else replace(copy, tokens=copy.steps) for copy in copies]

    def _merge(self, copies: Sequence[Copy], stage: int = 0, *, averages: bool = False) -> bool:
        if not copies:
            return False
        begin, index = self._now(), self._index
        number = numbered(self._term, round_of(self.number) + 1)
        left_out = self.state.left_out(copies)
        for copy in copies:
            before = self._marks.get(copy.rank, Mark()).step
            if copy.step < before:
                left_out[copy.rank] = f"its steps go backwards, from {before} to {copy.step}"
        for rank, why in left_out.items():
            who = f"{self._roster.kind} {rank}"
            text = f"{who} is excluded from merge {round_of(number)} of fragment {index}: {why}"
            log.warning(text)
        taken = [copy for copy in copies if copy.rank not in left_out]
        with self._twin.lock:
            # Others continue to read the last merge.
            arrays = self._twin.open().arrays
            self.state.move_to(arrays)
            if taken:
                self.state.take(taken, averages=averages)
        complete_at = self._gathering.complete_at
        for copy in copies:
            mark = self._marks.get(copy.rank, Mark())
            early_s = max(0.0, complete_at - self._since.get(copy.rank, complete_at))
            given, out = (mark.given, number) if copy.rank in left_out else (number, mark.left_out)
            self._marks[copy.rank] = Mark(given, out, copy.step, int(early_s * 1e9))
        # Their next copies may be published before the next look.
        self._since = {}
        self.number = number
        # The merge is logged before any worker can apply it.
        self._log.merged(
            index,
            number,
            copies,
            left_out,
            self._gathering,
            self._now() - begin,
            stage=stage,
            flushes=(self._flushed - bool(stage)) // 2,
        )
        with self._shared.writing:
            if self._roster.owner(index) != self._roster.me:
                # Another worker was told to continue from the previous merge.
                return False
            self._shared.pending[index] = self._words(), arrays
        self.is_shown()
        self._mirror.wake()
        self._gathering.begin()
        self._sync_s = self._now() - begin
        return True

    def is_shown(self) -> bool:
        """Publishes the last merge once another host has a replica; returns whether it is
        published.
        """
        shared, index = self._shared, self._index
        if index in shared.pending and self._mirror.has_replica(index, self.number):
            with shared.writing:
                # A newer merge of another owner may have replaced it.
                waiting = shared.pending.pop(index, None)
                if waiting is not None:
                    self._twin.close(waiting[0])
            self._mirror.wake()
        return index not in shared.pending

    def _words(self) -> list[int]:
        """The counters that are published with the state."""
        state, lost = self.state, self._roster.lost
        head = [self.number, state.steps, self._flushed, self.number, state.tokens]
        self._marks = {worker: mark for worker, mark in self._marks.items() if worker not in lost}
        return self._shared.words_of(head, self._marks)
