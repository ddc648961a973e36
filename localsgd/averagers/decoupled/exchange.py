"""``Exchange``: publishes a worker's copies of fragments, and applies merges."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from localsgd.arrays import Arena
from localsgd.averagers.decoupled.meetings import Meetings
from localsgd.averagers.decoupled.merge import Gathering, Merged
from localsgd.averagers.decoupled.merge_log import MergeLog
from localsgd.averagers.decoupled.offers import Offer, Read, Rhythm, Taken
from localsgd.averagers.decoupled.owned_fragment import OwnedFragment
from localsgd.averagers.decoupled.owner import Owner
from localsgd.averagers.decoupled.rendezvous import Membership
from localsgd.averagers.decoupled.replay import Replay
from localsgd.averagers.decoupled.roster import AT_STEP, SHARD, WorkerMonitor
from localsgd.averagers.decoupled.settings import Settings
from localsgd.averagers.decoupled.shared_fragments import BASE, NUMBER, STEP, Mark, round_of
from localsgd.averagers.streaming.fragment import Fragment
from localsgd.checks import caller_level
from localsgd.checks.folder_lock import hold_folder
from localsgd.comm import MismatchError, RankFailure, same_part
from localsgd.comm.communicator import Communicator
from localsgd.core.counting import Ledger
from localsgd.data import arrive
from localsgd.outer import OuterOptimizer

_STALE_PERIODS = 10


@dataclass
class Now:
    """A step or flush of one worker, and what it changes.

    Attributes:
        arenas, step: the parameters, and the step.
        ledger: the samples recorded since the last merge of each fragment.
        taken: the number of merges that were applied.
        nbytes: the bytes that were read for them.
        left_out: whether a copy of this worker was excluded.
        restarts: whether it has therefore restarted from the last merges.
    """

    arenas: Sequence[Arena]
    step: int
    ledger: Ledger
    taken: int = 0
    nbytes: int = 0
    left_out: bool = False
    restarts: bool = False

    def has_work(self, fragment: int) -> bool:
        """Whether there was progress since the fragment's last merge."""
        return self.step > self.ledger.settled[fragment] and self.ledger.samples[fragment] != 0


class Exchange:
    """A worker's copies and merges, its part as an owner, and its log.

    Attributes:
        comm: the workers; one that joined later is alone in its group.
        roster: the workers that take part.
        mirror: the exchange with other hosts.
        offers: this worker's side of every fragment.
        owner: merges the fragments that this worker owns.
        log: records the run.
        meetings: where the original workers wait for each other.
        joined: the step of the others when this worker joined; None for an original worker.
        step_s: the time of one of its steps.
    """

    def __init__(
        self,
        arenas: Sequence[Arena],
        plan: Sequence[Sequence[str]],
        comm: Communicator,
        outer: OuterOptimizer | None,
        keys: Sequence[str],
        settings: Settings,
        words: Sequence[str],
        log: Path | None,
        replay: Path | None,
    ) -> None:
        """Collective. The current parameters, equal on all workers, are the first merges.

        A worker that joins a running job continues from the last merges of the others.

        Args:
            plan: the names of every fragment's parameters.
            keys: the keys of the outer optimizer's state.
            words: the settings of the run as text, for its log.
            log, replay: folders, or None.

        Raises:
            FileNotFoundError, ValueError: if a run cannot be replayed.
            MismatchError, RankFailure: if a worker cannot join.
        """
        what, alike, in_background = "; ".join(words), same_part(comm), not settings.on_time
        self.comm, self._settings = comm, settings
        self._replay: Replay | None = None
        if replay is not None:
            self._replay, in_background = Replay(replay, comm, what), False
        if log is not None and comm.called is None:
            self._has_folder = hold_folder(log, comm)
        membership = Membership(
            alike,
            [Fragment.lengths(names, arenas) for names in plan],
            len(keys),
            [*(line for arena in arenas for line in arena.layout.lines()), *words],
            settings.lost_after_s,
            opens=in_background,
            later={} if self._replay is None else self._replay.history.later,
        )
        self.mirror = mirror = membership.mirror
        self.roster = roster = mirror.roster
        self._shared, self._links, self.joined = mirror.shared, membership.links, membership.step
        if alike is not comm:
            roster.kind = "worker"
        streaming = settings.streaming
        self.offers = offers = [
            Offer(names, arenas, copies[roster.me], Rhythm(streaming, index))
            for index, (names, copies) in enumerate(zip(plan, self._shared.published, strict=True))
        ]
        self.log = merge_log = MergeLog(log, what, comm.now)
        merge_log.begin(roster.me, len(roster.founders), comm)
        rounds_mean = self._replay is not None and self._replay.history.rounds_mean

        # A function without a reference to this object, which would otherwise never be freed.
        def make(index: int) -> OwnedFragment:
            offer = offers[index]
            state = Merged(
                offer.anchor, offer.tensors, outer, keys, settings.merging, rounds_mean=rounds_mean
            )
            gathering = Gathering(settings.quorum, len(roster.founders), streaming.delay)
            return OwnedFragment(index, mirror, state, gathering, merge_log)

        self.owner = Owner(membership, make, self._replay, merges=in_background)
        self._restarted_at, self.step_s = 0, 0.0
        self.meetings = Meetings(self)
        rounds: Sequence[int] | None = None
        data = membership.data
        if self._replay is not None:
            self._replay.show_merges(mirror)
            joined = self._replay.part.joined
            if joined is not None:
                self.joined, rounds = joined["step"], joined["rounds"]
                # In earlier releases, a joining worker began at the top of its data.
                data = joined.get("data")
        if data is not None:
            arrive(comm, data["states"], roster.me, data["shard"])
            roster.page[SHARD] = 0 if data["shard"] is None else data["shard"] + 1
        self._links.start()
        comm.barrier()
        self.owner.start(comm)
        if self.joined is not None:
            self._arrive(arenas, self.joined, rounds)
            merge_log.joined(self.joined, self.rounds, data)

    def _arrive(self, arenas: Sequence[Arena], step: int, rounds: Sequence[int] | None) -> None:
        """Waits for the last merges, or for these ``rounds``, and starts with them."""

        def has_come() -> bool:
            self.require_company()
            come = not self._shared.undone(0)
            if not come and not self.roster.others:
                raise RankFailure("the workers that this one was to join have died", [])
            return come

        self.until(
            has_come,
            "begin()",
            lambda: [self.roster.owner(index) for index in self._shared.undone(0)],
        )
        for index, offer in enumerate(self.offers):
            read = self._reader(index, 0 if rounds is None else rounds[index], step)
            offer.take(arenas, read, step, "left out", 0.0)
            offer.rhythm.begin(step)

    @property
    def rounds(self) -> list[int]:
        """The last merge of each fragment that this worker has applied."""
        return [round_of(offer.taken) for offer in self.offers]

    def require_company(self) -> None:
        """Raises RankFailure in a worker that joined later, if the others have ended."""
        roster = self.roster
        # If they were asked to stop, this worker's checkpoints end it in the same way.
        if roster.me not in roster.founders and roster.is_over and not roster.is_stopping:
            raise RankFailure("the workers that this one has joined have ended", [])

    def until(
        self, done: Callable[[], bool], where: str, late: Callable[[], Sequence[int]]
    ) -> None:
        """Waits until ``done()`` is true. Merges meanwhile, and reports long waits.

        Args:
            where: the operation in which this worker waits.
            late: returns the workers for which it waits.

        Raises:
            RankFailure: in a simulation, if no worker can continue. If workers wait for each other,
                also if none has taken a step until the deadline.
        """
        in_turn, has_ended = not self.owner.in_background, False
        monitor = WorkerMonitor(self.roster, where, has_deadline=in_turn)

        def steps() -> list[int]:
            return [int(page[AT_STEP]) for page in self.roster.pages.values()]

        def has_advanced() -> bool:
            nonlocal has_ended
            self.owner.check()
            self.comm.continue_without(())
            self._links.look()
            self.attend()
            has_ended = done()
            return has_ended or (in_turn and steps() != before)

        while not has_ended:
            before = steps()
            self.comm.until(has_advanced, late, monitor)

    def attend(self) -> None:
        """Does what others wait for, if workers wait for each other."""
        if not self.owner.in_background:
            self.owner.advance()
        if self._replay is not None:
            self._replay.copy_merges()

    def publish(self, index: int, now: Now, stage: int = 0) -> None:
        """Publishes the current parameters of a fragment, possibly for a stage of a flush."""
        steps, step_ns = now.step - now.ledger.settled[index], int(self.step_s * 1e9)
        offer, samples = self.offers[index], now.ledger.samples[index]
        offer.publish(now.arenas, now.step, samples, [steps, step_ns, stage], self.mirror.wake)
        # A simulation cannot wait for a thread that it does not know.
        if self.comm.simulated:
            offer.finish_publishing()

    def publish_ready(self, now: Now) -> None:
        """Publishes copies that are due, unless the last one may still be merged."""
        for index, offer in enumerate(self.offers):
            is_due = offer.ready and offer.offered < offer.taken
            if is_due and (self._settings.on_time or now.has_work(index)):
                self.publish(index, now)

    def is_due(self, index: int, step: int) -> bool:
        """Whether a copy of a fragment is due after a step."""
        if self._settings.on_time:
            return index in self._settings.streaming.leaving(step)
        return step >= self.offers[index].rhythm.due

    def take_all(self, now: Now) -> None:
        """Applies all merges that have arrived, or that must be applied after this step."""
        for index in range(len(self.offers)):
            wanted = self._wanted(index, now.step)
            if wanted is not None:
                self._take_merge(index, self._reader(index, wanted, now.step), now)

    def take_newest(self, now: Now, *, last: bool) -> None:
        """Applies the newest merges while none is in progress."""
        for index in range(len(self.offers)):
            if self._newer(index) is not None:
                self._take(index, self._shared.merged[index].read, now, last=last)

    def go_back(self, now: Now, rounds: Sequence[int] | None = None) -> None:
        """Resets the parameters to the last merges, or to the ``rounds`` of a replay."""
        for index, offer in enumerate(self.offers):
            last = self._newer(index) if rounds is None else rounds[index]
            if last is not None and last > round_of(offer.taken):
                self._take(index, self._reader(index, last, now.step), now, last=True)
            offer.go_back(now.arenas)
            now.ledger.settle(index, now.step)

    def _newer(self, index: int) -> int | None:
        """The last merge of a fragment; None if this worker has applied it."""
        newest = self._shared.merged[index].word(NUMBER)
        return round_of(newest) if newest > self.offers[index].taken else None

    def _wanted(self, index: int, step: int) -> int | None:
        """The merge of a fragment to apply after a step; None if there is none."""
        offer, settings = self.offers[index], self._settings
        if self._replay is not None and self._replay.repeats(step):
            newest = round_of(self._shared.merged[index].word(NUMBER))
            return self._replay.next_take(index, step, newest)
        if settings.on_time:
            # A flush has merged copies that were published before.
            is_away = offer.offered == offer.taken
            arrives = is_away and index in settings.streaming.arriving(step)
            return round_of(offer.taken) + 1 if arrives else None
        # Applying a merge overwrites the copy, which would have to arrive first.
        return None if offer.is_publishing else self._newer(index)

    def _take_merge(self, index: int, read: Read, now: Now) -> None:
        offer, step = self.offers[index], now.step
        rhythm, offered_at, since = offer.rhythm, offer.offered_at, step - offer.taken_at
        how, words = self._take(index, read, now)
        number, marks = words[NUMBER], self._shared.marks_in(words)
        if self._replay is not None and self._replay.repeats(step):
            rhythm.due = self._replay.took()
        elif how == "late":
            rhythm.miss(step, since)
        else:
            early_s = marks.get(self.roster.me, Mark()).early_ns * 1e-9
            rhythm.settle(step, offered_at, int(early_s / self.step_s) if self.step_s else 0)
        offer.ready = offer.ready and self.is_due(index, step)
        copies = sum(mark.given == number for mark in marks.values())
        self.log.taken(index, number, step, how, copies, step - offered_at, since, rhythm.due)

    def _reader(self, index: int, wanted: int, step: int) -> Read:
        """Reads a merge, for which it waits if necessary; without waiting, the last one."""
        twin, replay = self._shared.merged[index], self._replay
        if replay is not None and replay.repeats(step):
            self.until(lambda: replay.has(index, wanted), "a step", lambda: self._without(index))
            return partial(replay.read, index, wanted)
        if self._settings.on_time:
            self.until(
                lambda: round_of(twin.word(NUMBER)) >= wanted,
                "a step",
                lambda: self._without(index),
            )
            number = round_of(twin.word(NUMBER))
            if number != wanted:
                raise MismatchError(
                    f"merge {wanted} of fragment {index} must be the last one, got {number}"
                )
        return twin.read

    def _without(self, index: int) -> list[int]:
        """The workers whose copy of a fragment is missing, or else the fragment's owner."""
        taken = self.offers[index].taken
        late = [
            worker
            for worker, copy in self._shared.published[index].items()
            if worker not in self.roster.lost and not (copy.word(STEP) and copy.word(BASE) >= taken)
        ]
        return late or [self.roster.owner(index)]

    def _take(
        self, index: int, read: Read, now: Now, *, last: bool = False
    ) -> tuple[Taken, list[int]]:
        """Applies a merge; returns what happened to this worker's copy, and its counters."""
        offer = self.offers[index]
        mark = self._shared.marks_in(read([])).get(self.roster.me, Mark())
        how: Taken = "late"
        # The merge contains a copy that is based on the last merge that this worker has applied.
        if mark.given > offer.taken:
            how = "merged"
        elif mark.left_out > offer.taken:
            how = "left out"
        mixing = 0.0 if last else self._settings.mixing
        keeps = how == "merged" and mixing is None
        # At the end of a flush, all workers get the same parameters.
        words = offer.take(now.arenas, read, now.step, "merged" if last else how, mixing)
        if how != "late":
            seen = now.ledger.samples[index]
            now.ledger.settle(index, now.step)
            if keeps:
                now.ledger.samples[index] = None if seen is None else seen - offer.tokens
                now.ledger.settled[index] = offer.offered_at
        if how == "left out":
            now.left_out = True
            # Only once: earlier copies of other fragments may be excluded as well.
            if offer.offered_at > self._restarted_at:
                self.restart(now, index)
        now.taken += 1
        now.nbytes += sum(array.nbytes for array in offer.anchor)
        return how, words

    def restart(self, now: Now, done: int | None = None) -> None:
        """Resets all fragments to their last merges, except ``done``: each may have the error."""
        self._restarted_at, now.restarts = now.step, True
        for other, offer in enumerate(self.offers):
            if other != done:
                offer.go_back(now.arenas)
                offer.ready = False
                offer.rhythm.settle(now.step, offer.offered_at)
                now.ledger.settle(other, now.step)

    def warn_of_stale(self, step: int) -> None:
        """Warns once of each fragment that was not merged for too long."""
        settings, kind = self._settings, self.roster.kind
        most = settings.staleness or _STALE_PERIODS * settings.streaming.period
        for index, offer in enumerate(self.offers):
            if step - offer.taken_at > most and not offer.warned:
                offer.warned = True
                warnings.warn(
                    f"fragment {index} must be merged within {most} steps, got none on {kind} "
                    f"{self.roster.me} since step {offer.taken_at}: its owner, {kind} "
                    f"{self.roster.owner(index)}, or a quorum is late",
                    stacklevel=caller_level(),
                )
