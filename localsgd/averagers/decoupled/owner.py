"""``Owner``: merges a worker's fragments in the background, and shows that the worker is alive.

A worker owns the fragments that it had at the start, and those of lost workers that it has taken
over.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any
from weakref import ref

from localsgd.averagers.decoupled.links import Links
from localsgd.averagers.decoupled.owned_fragment import OwnedFragment
from localsgd.averagers.decoupled.rendezvous import Membership
from localsgd.averagers.decoupled.replay import Replay
from localsgd.averagers.decoupled.roster import GONE
from localsgd.comm import RankFailure
from localsgd.comm.communicator import Array, Communicator, Turn

# How often to look in the time of a step; and a pause is at least this many times longer than a
# look.
_LOOKS_IN_A_STEP, _TIMES_A_LOOK = 4, 150
_SHORTEST_NAP_S, _LONGEST_NAP_S = 0.5e-3, 50e-3


class Owner:
    """The fragments that one worker owns.

    Attributes:
        owned: the fragments, by number.
        in_background: whether it merges in the background, or while the worker waits.
        merges: the number of merges so far.
        seconds: the processor time used in the background.
        error: the error that has ended the background work, or None.
        worker: the thread that trains.
    """

    def __init__(
        self,
        membership: Membership,
        make: Callable[[int], OwnedFragment],
        replay: Replay | None,
        *,
        merges: bool,
    ) -> None:
        """
        Args:
            make: creates a fragment with its initial state, given its number.
            merges: whether to merge in the background. Otherwise workers merge while they wait.
        """
        self._mirror = mirror = membership.mirror
        self._shared, self._roster, roster = mirror.shared, mirror.roster, mirror.roster
        self._links, self._replacements = membership.links, membership.replacements
        self._make, self._replay, self.in_background = make, replay, merges
        self.owned: dict[int, OwnedFragment] = {}
        # Fragments that now have another owner, until it has all merges of this one.
        self._left: dict[int, OwnedFragment] = {}
        self.merges, self.seconds, self._look_s, self._merges_before = 0, 0.0, 0.0, 0
        self.error: BaseException | None = None
        self.worker = threading.current_thread()
        self._flushing = False
        # The background thread and a worker that waits may both merge.
        self._lock = threading.Lock()
        count = len(mirror.shared.merged) if roster.me in roster.founders else 0
        for index in range(count):
            if roster.keeper(index, roster.home) == roster.me:
                fragment = make(index)
                fragment.show(0)
                if roster.owner(index) == roster.me:
                    self.owned[index] = fragment

    def advance(self) -> None:
        """Merges every fragment for which it is time."""
        with self._lock:
            if not self._flushing:
                self._update_owned()
                replay = self._replay
                for each in self.owned.values():
                    self.merges += each.look() if replay is None else each.repeat(replay)

    def rest(self, resting: bool) -> None:
        """Pauses or continues merging outside of flushes, from when this returns."""
        with self._lock:
            self._flushing = resting

    def flush(self, stage: int) -> None:
        """Does a stage of a flush for every fragment, if it is due."""
        with self._lock:
            self._update_owned()
            for fragment in self.owned.values():
                fragment.flush(stage, self._replay)

    def is_done(self) -> bool:
        """Whether all merges that were recorded before a flush are repeated."""
        replay = self._replay
        return replay is None or all(
            replay.next_merge(index) is None and fragment.is_shown()
            for index, fragment in self.owned.items()
        )

    def has_all(self) -> bool:
        """Whether this worker has taken over all fragments that it has inherited."""
        roster, count = self._roster, len(self._shared.merged)
        return all(i in self.owned for i in range(count) if roster.owner(i) == roster.me)

    def states(self, *, of_all: bool) -> dict[str, Any]:
        """Copies of the owned fragments by number; with ``of_all`` also of the others."""
        with self._lock:
            found = {str(index): each.state.state_dict() for index, each in self.owned.items()}
        for index in range(len(self._shared.merged)) if of_all else ():
            if str(index) not in found:
                found[str(index)] = self._make(index).last_state()
        return found

    def start(self, comm: Communicator) -> None:
        """Starts the background work, which ends with the training thread or this object."""
        self._turns = comm.beside(_turn_of(ref(self), self._roster.page, self._links))

    def close(self) -> None:
        """Ends the background work now."""
        self._turns.close()
        self._roster.page[GONE] = 1
        self._links.stop()

    def check(self) -> None:
        """Raises the error that has ended the background work, if there is one.

        Raises:
            RankFailure: if the others continue without this worker.
        """
        # Read before the error, because it is set after it.
        is_gone, me = self._roster.page[GONE], f"{self._roster.kind} {self._roster.me}"
        if self._roster.cut_off:
            is_founder = self._roster.me in self._roster.founders
            raise RankFailure(
                f"{me} is excluded: it did not respond for too long, and the "
                f"others continue without it{'' if is_founder else '; run localsgd join again'}",
                [],
            )
        if self.error is not None:
            raise self.error
        if is_gone:
            raise RankFailure(
                f"{me} is excluded: the thread that trained it has ended",
                [],
            )

    def turn(self, took_s: float) -> float | None:
        """Shows that the worker is alive, and merges if it is time.

        Returns the seconds until the next turn; None after an error. The last one took ``took_s``.
        """
        self.seconds += took_s
        if self.merges == self._merges_before:
            self._look_s = took_s
        self._merges_before = self.merges
        try:
            serves = self._links.look()
            self._roster.beat()
            self._roster.watch()
            if not self._roster.cut_off:
                if self.in_background:
                    self.advance()
                if self._replacements is not None:
                    self._replacements()
        except Exception as error:
            self.error = error
            return None
        return self.nap_s(self._look_s, serves=serves)

    def nap_s(self, look_s: float, *, serves: bool) -> float:
        """The pause after a turn of ``look_s``, which may serve connections to other hosts."""
        with self._lock:
            owned = self.owned.values() if self.in_background else ()
            times = [fragment.step_s for fragment in owned]
        if not (times or serves):
            # It only shows that it is alive, and checks the others.
            return _LONGEST_NAP_S
        usual_s = min(times, default=_LONGEST_NAP_S)
        least_s = max(_SHORTEST_NAP_S, _TIMES_A_LOOK * look_s)
        return min(max(usual_s / _LOOKS_IN_A_STEP, least_s), _LONGEST_NAP_S)

    def _update_owned(self) -> None:
        """Takes over fragments of lost workers, and leaves those that have another owner now."""
        roster = self._roster
        for index in [index for index in self.owned if roster.owner(index) != roster.me]:
            self._left[index] = self.owned.pop(index)
        for index in [index for index, fragment in self._left.items() if fragment.is_shown()]:
            del self._left[index]
        for index in range(len(self._shared.merged)) if roster.lost else ():
            taken = index in self.owned or index in self._left
            if taken or roster.owner(index) != roster.me:
                continue
            if self._replay is not None:
                if self._replay.is_over:
                    # Workers may end as soon as they know that this one has repeated all its steps.
                    continue
                raise RankFailure(f"a replay must not lose workers, got {roster.lost}", [])
            if self._mirror.may_take_over(index):
                fragment = self._make(index)
                with self._shared.writing:
                    fragment.take_over()
                self.owned[index] = fragment


def _turn_of(owner_of: Callable[[], Owner | None], page: Array, links: Links) -> Turn:
    def turn(took_s: float) -> float | None:
        owner = owner_of()
        nap_s = None
        # When the training thread has ended, a new owner can continue with what was published.
        if owner is not None and owner.worker.is_alive():
            nap_s = owner.turn(took_s)
        if nap_s is None:
            page[GONE] = 1
            links.stop()
        return nap_s

    return turn
