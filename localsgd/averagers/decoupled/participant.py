"""``Participant``: what a worker does in asynchronous training, after each step and in a flush.

In a flush, workers meet several times. A worker that dies meanwhile is not waited for, and the new
owner of its fragments completes its work. There are two stages. First, copies that are ready are
merged if they are a quorum, and the merges are applied. Then all workers publish their current
parameters, and apply the weighted mean. That is no outer step: the next one includes everything
since the last one.

Workers that joined later are not waited for. In its own flush, such a worker waits until all its
progress is merged, and applies the last merges.

The original workers end a replay once all workers that joined later have repeated their steps.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

import numpy as np
import safetensors.numpy

from localsgd.averagers.decoupled.exchange import Exchange, Now
from localsgd.averagers.decoupled.replay import Replay
from localsgd.averagers.decoupled.roster import AT_STEP, PHASE, REPEATED, RESTS
from localsgd.averagers.decoupled.shared_fragments import NUMBER, round_of
from localsgd.comm import RankFailure, same_part
from localsgd.comm.communicator import Communicator
from localsgd.store import flattened, restored

# The operations in which workers wait for others, as text.
_FLUSH, _REPLAY = "a flush", "a replay"


class Participant(Exchange):
    """A worker's steps and flushes."""

    _flushes = 0
    # When the last step ended; None after a flush.
    _left_at: float | None = None

    def step(self, now: Now) -> None:
        """Applies merges that have arrived, and publishes copies that are due, after a step.

        Raises:
            ValueError: for a step that is not after the last merge.
            RankFailure: if the others continue without this worker, or those that it joined have
                ended.
        """
        step, before, roster, replay = now.step, max(now.ledger.settled), self.roster, self._replay
        if step <= before:
            raise ValueError(
                f"steps must not go backwards, got {step} on {roster.kind} {roster.me}, which was "
                f"at {before} at its last merge"
            )
        self.owner.check()
        self.require_company()
        roster.page[AT_STEP] = step
        if self.joined is None:
            missed = roster.missed(step) if replay is None else replay.missed()
            self.comm.continue_without(missed)
        self.owner.worker = threading.current_thread()
        roster.page[RESTS] = 0
        now_s = self.comm.computed()
        if self._left_at is not None:
            took_s = now_s - self._left_at
            self.step_s = (self.step_s or took_s) / 2 + took_s / 2
        # Without a delay, workers wait for a merge in the step in which they publish their copies.
        at_once = self._settings.on_time and not self._settings.streaming.delay
        if not at_once:
            self.take_all(now)
        for index, offer in enumerate(self.offers):
            offer.ready |= self.is_due(index, step)
        self.publish_ready(now)
        self.attend()
        if at_once:
            self.take_all(now)
        self.warn_of_stale(step)
        if replay is not None:
            if self.joined is not None and replay.ends_at(step):
                self._end(replay)
            if self.joined is None and replay.is_over and step >= replay.part.end:
                # If the recorded run ended without a flush, this program may end before others do.
                self.until(self.owner.is_done, _REPLAY, lambda: roster.others)
        self._follow_other_ranks(now)
        self._left_at = self.comm.now()

    def _follow_other_ranks(self, now: Now) -> None:
        """Restarts from the last merges if another rank of this worker does."""
        found = self.comm.within([now.left_out, now.restarts])
        now.left_out = any(left_out for left_out, _ in found)
        if any(restarts for _, restarts in found) and not now.restarts:
            self.restart(now)

    def flush(self, now: Now) -> None:
        """Merges published copies, then the current parameters of all. Collective among those left.

        Raises:
            RankFailure: if workers are lost and the job is not fault-tolerant.
        """
        replay = self._replay
        for offer in self.offers:
            offer.finish_publishing()
            offer.rhythm.begin(now.step)
        if replay is not None:
            replay.begin_flush(now.step)
        if self.joined is None:
            self._flush_together(now)
        elif replay is None:
            self._flush_alone(now)
        else:
            self._flush_again(now, replay)
        if self.log.is_written or replay is not None:
            digests = [offer.digest(now.arenas) for offer in self.offers]
            self.log.flushed(now.step, self.rounds, digests)
            if replay is not None:
                replay.end_flush(digests, self.comm)
        # Copies that others publish from now on must follow the flush in the log, too.
        self.owner.rest(False)
        if replay is not None and replay.is_over:
            self._end_together(replay)
        now.left_out = any(self.comm.within(now.left_out))
        self._left_at = None

    def _flush_together(self, now: Now) -> None:
        """The flush of the original workers; merging stays paused afterwards."""
        meetings = self.meetings
        ready, last = 2 * self._flushes + 1, 2 * self._flushes + 2
        # Workers that arrive early continue to merge for those that still train.
        meetings.meet(_FLUSH, self.owner.is_done)
        self.owner.rest(True)
        self.owner.check()
        meetings.meet(_FLUSH)
        self._merge(ready)
        meetings.meet(_FLUSH)
        self.take_newest(now, last=False)
        for index in range(len(self.offers)):
            self.publish(index, now, last)
        self._merge(last)
        self.take_newest(now, last=True)
        self.roster.page[RESTS] = 1
        self._flushes += 1
        # Before others continue and merge again.
        meetings.drop_lost(_FLUSH, lambda: self._is_done(last))

    def _merge(self, stage: int) -> None:
        """Waits until that stage is complete for all fragments."""
        self.until(
            lambda: self._is_done(stage),
            _FLUSH,
            lambda: [self.roster.owner(index) for index in self._shared.undone(stage)],
        )

    def _is_done(self, stage: int) -> bool:
        """Whether this stage is complete for all fragments; does this worker's part of it."""
        self.owner.flush(stage)
        return not self._shared.undone(stage)

    def _flush_alone(self, now: Now) -> None:
        """The flush of a worker that joined later: waits until all its progress is merged, or none
        merges.
        """
        roster, gives = self.roster, False

        def nobody_merges() -> bool:
            # The original workers have stopped merging; replacements merge until they end.
            there = roster.present
            rest = all(roster.pages[worker][RESTS] for worker in there)
            return rest if there else roster.is_over

        def has_given() -> bool:
            nonlocal gives
            # Messages that others sent before they stopped merging have arrived by now.
            if nobody_merges():
                return True
            if not gives:
                gives = True
                self.log.gives()
            return self._give(now)

        roster.page[PHASE] = 1
        self.until(has_given, _FLUSH, lambda: roster.others)
        # Meanwhile they may have merged more, and stopped.
        self.until(self.mirror.catching_up(), _FLUSH, lambda: roster.others)
        self.go_back(now)
        roster.page[RESTS] = 1
        roster.page[PHASE] = 0

    def _give(self, now: Now) -> bool:
        """Applies merges and publishes the remaining progress; returns whether none is left."""
        self.take_all(now)
        for offer in self.offers:
            offer.ready = True
        self.publish_ready(now)
        return not any(map(now.has_work, range(len(self.offers))))

    def _flush_again(self, now: Now, replay: Replay) -> None:
        """Repeats the flush of a worker that joined later.

        Raises:
            RankFailure: if the worker was lost in it.
        """

        def has_given() -> bool:
            self._give(now)
            return replay.has_given

        if replay.gives:
            self.until(has_given, _FLUSH, lambda: self.roster.present)
        if replay.is_over:
            self._end(replay)
        self.go_back(now, replay.flushes[replay.flushed]["rounds"])
        self.roster.page[RESTS] = 1

    def _end_together(self, replay: Replay) -> None:
        """After the last flush of a replay, the original workers wait for all that joined later."""
        if self.joined is not None:
            self._show_end()
            return
        roster = self.roster

        def missing() -> list[int]:
            ended = {worker for worker, page in roster.pages.items() if page[REPEATED]}
            return [each for each in replay.history.later if each not in ended | roster.lost]

        self.until(lambda: not missing(), _REPLAY, missing)

    def _end(self, replay: Replay) -> NoReturn:
        """Ends a worker that joined later where it was lost."""

        def late() -> list[int]:
            return [
                self.roster.owner(fragment)
                for fragment, number in replay.part.given.items()
                if round_of(self._shared.merged[fragment].word(NUMBER)) < number
            ]

        self.until(lambda: not late(), _REPLAY, late)
        self._show_end()
        raise RankFailure(f"worker {self.roster.me} ends here, as in the recorded run", [])

    def _show_end(self) -> None:
        """Announces the end of this worker, and waits until all others have its last data.

        Otherwise they might hear from each other that it has ended before they get that data.
        """
        self.roster.page[REPEATED] = 1
        self.until(self.mirror.catching_up(), _REPLAY, lambda: self.roster.others)

    def new_events(self) -> Iterator[dict[str, Any]]:
        """The events since the last call, in order."""
        while self.log.events:
            yield self.log.events.popleft()

    def state_dict(self) -> dict[str, Any]:
        """The last merges, and the fragments that this rank owns. Call it after a flush."""

        def has_all() -> bool:
            knows_lost = self.joined is not None or len(self.roster.present) <= self.comm.size
            return knows_lost and self.owner.has_all()

        # Otherwise no worker would save the fragments of one that was lost a moment ago.
        if not has_all():
            self.until(has_all, "a checkpoint", lambda: self.roster.others)
        return {
            "numbers": [offer.taken for offer in self.offers],
            "seen": [offer.seen for offer in self.offers],
            "owned": self.owner.states(of_all=self.roster.saves_alone),
        }

    def load(self, saved: Mapping[str, Any], step: int) -> None:
        """Continues from a ``state_dict``, with the current parameters. Collective.

        If ``"owned"`` is None, the outer optimizer starts again from these parameters.

        Raises:
            ValueError: if it does not fit.
        """
        owned, states = self.owner.owned, saved["owned"]
        if states is not None:
            # Workers may have been lost before it was saved, so that fragments had other owners.
            states = _with_missing(states, [*map(str, owned)], same_part(self.comm))
        for index, fragment in owned.items():
            if states is None:
                fragment.state.tokens = saved["seen"][index]
            else:
                fragment.state.load_state_dict(states[str(index)])
            fragment.show(saved["numbers"][index])
        for offer, number, seen in zip(self.offers, saved["numbers"], saved["seen"], strict=True):
            offer.taken, offer.taken_at, offer.seen = number, step, seen
            offer.rhythm.begin(step)
        self.comm.barrier()

    def __deepcopy__(self, memo: object) -> NoReturn:
        raise TypeError(
            "asynchronous training cannot be copied, since the other workers know only one: call "
            "flush(), copy the model, and create another training for it"
        )


def _with_missing(own: Mapping[str, Any], wanted: list[str], comm: Communicator) -> dict[str, Any]:
    """This rank's saved fragments, and those that it wants and other ranks have. Collective."""
    lists = comm.collect([[*own], [key for key in wanted if key not in own]])
    missing = {key for _, keys in lists for key in keys}
    if unknown := missing.difference(*(keys for keys, _ in lists)):
        raise ValueError(
            f"every rank must load its own saved state, got none with fragment {min(unknown)}"
        )
    found = dict(own)
    # One at a time, since every rank gets them all.
    for key in sorted(missing):
        giver = next(rank for rank, (keys, _) in enumerate(lists) if key in keys)
        value, arrays = flattened(own[key] if comm.rank == giver else None)
        file = comm.gather(np.frombuffer(safetensors.numpy.save(arrays), np.uint8))[giver]
        value = comm.collect(value)[giver]
        if key in wanted:
            found[key] = restored(value, safetensors.numpy.load(file.tobytes()))
    return found
