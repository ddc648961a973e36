"""Lets workers join a running job: decides which ones may, assigns their numbers, and starts them.

Each original worker assigns numbers that no other one assigns, so they need not agree on them. When
no original worker is left, the first replacement continues, far above all numbers that it knows.

The first remaining worker of the crew starts replacements of lost workers. In a replay, the first
worker starts those that joined the recorded run.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import count
from typing import Any

from localsgd.averagers.decoupled.handshake import Secret
from localsgd.averagers.decoupled.history import Line
from localsgd.averagers.decoupled.invitation import Invitation
from localsgd.averagers.decoupled.mirror import Mirror
from localsgd.averagers.decoupled.roster import SHARD
from localsgd.averagers.decoupled.shared_fragments import NUMBER, round_of
from localsgd.checks import difference
from localsgd.comm import RankFailure
from localsgd.comm.communicator import Json
from localsgd.comm.groups.respawn import Respawn
from localsgd.comm.support.log import log

# The maximum number of joined workers at a time; and how many numbers a lost worker may have
# assigned without the others knowing.
LATER, _UNHEARD = 256, 10
# Starts a worker with these facts; returns a function that tells whether it is running.
Call = Callable[[Json], Callable[[], bool]]
# In this time, a new leader hears of workers that the previous one has admitted.
_HEARD_S = 1.0


class Admission:
    """The part that one worker has in admitting others.

    Attributes:
        roster: the workers of the job.
    """

    def __init__(
        self,
        mirror: Mirror,
        secret: Secret,
        lines: Sequence[str],
        capacity: int,
        steps: memoryview,
        positions: Callable[[], Json] = list,
    ) -> None:
        """
        Args:
            lines: settings that must be equal on a worker that joins.
            positions: returns the states of the samplers, which that worker continues.
        """
        self._positions, self._shards = positions, dict[int, int]()
        self._mirror, self._secret, self._lines = mirror, secret, [*lines]
        self.roster = mirror.roster
        self._capacity, self._steps = capacity, steps
        self._numbers: Iterator[int] | None = None
        self._invited = set[int]()
        # Workers ask for numbers while lost workers are replaced.
        self._numbering = threading.Lock()

    def invitation_for(self, worker: int) -> Invitation:
        """An invitation for the replacement of a lost worker, with its number."""
        self._invited.add(worker)
        me = self.roster.me
        return Invitation(self._secret, {me: self._mirror.endpoints[me]}, worker)

    def open_invitation(self) -> Invitation:
        """An invitation for all other workers, which is written to the door file."""
        crew = self.roster.crew
        endpoints = {worker: self._mirror.endpoints[worker] for worker in crew}
        return Invitation(self._secret.for_clients, endpoints)

    def may_be(self, worker: object) -> bool:
        """Whether a worker that joined may have this number."""
        return type(worker) is int and worker >= len(self.roster.founders)

    def new_number(self) -> int:
        """A number that no worker has had."""
        with self._numbering:
            if self._numbers is None:
                roster, size = self.roster, len(self.roster.founders)
                # The remainder by the size tells which worker has assigned the number.
                self._numbers = count(size + roster.me, size)
                if roster.me >= size:
                    self._numbers = count(max(roster.pages) + _UNHEARD * size)
            return next(number for number in self._numbers if number not in self.roster.pages)

    def answer(self, asked: Mapping[str, Any]) -> dict[str, Any]:
        """The answer to a worker that wants to join: its place, or the reason why it gets none."""
        theirs, worker = asked.get("lines"), asked.get("worker")
        if theirs != self._lines:
            lines = [str(line) for line in theirs] if isinstance(theirs, list) else []
            return self._refuse(
                f"its settings must equal those of the job, got {difference(self._lines, lines)}"
            )
        roster = self.roster
        # Two workers with the same number would replace each other.
        if worker is not None and not (
            self.may_be(worker) and worker in self._invited and worker not in roster.pages
        ):
            return self._refuse(f"a worker must have a new number, got {worker!r}")
        if roster.me >= len(roster.founders) and not roster.leads:
            return {"kind": "elsewhere"}
        if len(roster.live) >= self._capacity:
            return {"kind": "full"}
        endpoints = self._mirror.endpoints
        return {
            "kind": "place",
            "worker": self.new_number() if worker is None else worker,
            "hosts": roster.hosts,
            "lost": sorted(roster.lost),
            "endpoints": [[other, *endpoints[other]] for other in roster.crew],
            "capacity": self._capacity,
            "step": self._steps[0],
            "data": {"states": self._positions(), "shard": self._free_shard(worker)},
        }

    def _free_shard(self, replacement: int | None) -> int | None:
        """Gives a replacement the shard of a lost worker, if there is one."""
        if replacement is None:
            return None
        roster = self.roster
        taken = {*roster.present, *(int(roster.pages[each][SHARD]) - 1 for each in roster.crew)}
        # Their pages may not have arrived yet.
        taken |= {shard for worker, shard in self._shards.items() if worker not in roster.lost}
        shard = next((each for each in roster.founders if each not in taken), None)
        if shard is not None:
            self._shards[replacement] = shard
        return shard

    def _refuse(self, why: str) -> dict[str, Any]:
        log.warning(f"a worker cannot join: {why}")
        return {"kind": "refused", "why": why}


class Replacements:
    """The replacements of lost workers that one worker has started."""

    def __init__(self, admission: Admission, call: Call) -> None:
        self._roster, self._admission, self._call = admission.roster, admission, call
        self._leads_since = math.inf
        self._called: dict[int, Callable[[], bool]] = {}
        self._respawn, self._shown = Respawn(), list[int]()

    def look(self) -> None:
        """Starts replacements for missing workers, if this worker leads."""
        roster = self._roster
        if roster.is_over or not roster.leads:
            return
        now, crew = roster.now(), roster.crew
        self._leads_since = min(self._leads_since, now)
        if not roster.present and crew != self._shown:
            # The door file names workers that have left, so it is written again.
            self._admission.open_invitation().publish()
            self._shown = crew
        if now - self._leads_since < _HEARD_S:
            return
        joined = self._called.keys() & roster.replacements
        underway = sum(runs() for worker, runs in self._called.items() if worker not in joined)
        for _ in range(self._respawn.count(roster.vacant, underway, len(joined))):
            worker = self._admission.new_number()
            try:
                self._called[worker] = self._call(self._admission.invitation_for(worker).facts())
            except OSError as error:
                self._respawn.give_up(f"a worker could not be started: {error}")
                return


class Returning:
    """In a replay: the workers that joined the recorded run, with the same numbers."""

    def __init__(
        self, joined: Mapping[int, Line], mirror: Mirror, admission: Admission, call: Call
    ) -> None:
        """``joined`` tells how each worker joined."""
        self._joined, self._mirror, self._admission = joined, mirror, admission
        self._call, self._called = call, dict[int, Callable[[], bool]]()

    def look(self) -> None:
        """Starts each worker when a fragment has reached the merge at which it joined.

        Raises:
            OSError: if a worker cannot be started.
            RankFailure: if one has ended before it joined.
        """
        numbers = [round_of(twin.word(NUMBER)) for twin in self._mirror.shared.merged]
        for worker, joined in self._joined.items():
            runs = self._called.get(worker)
            if runs is None:
                if any(now >= then for now, then in zip(numbers, joined["rounds"], strict=True)):
                    self._called[worker] = self._call(
                        self._admission.invitation_for(worker).facts()
                    )
            elif worker not in self._mirror.roster.pages and not runs():
                raise RankFailure(
                    f"a replay needs all workers that joined the recorded run, but worker "
                    f"{worker} has ended before it joined",
                    [],
                )
