"""``Roster``: the workers of a run, which of them are lost, and who owns which fragment.

On every host, one worker stores a fragment for the host: the first remaining one, in an order that
starts with a different worker for each fragment. One of these, chosen in the same way among the
hosts, is the fragment's owner. Lost workers never come back, so all workers arrive at the same
result. A worker that does not respond is killed before it counts as lost.

A worker that joins later counts as a separate host, and others do not wait for it. Replacements of
lost workers belong to the crew, like the original workers, and own the fragments when no original
worker is left. Other joined workers are guests, whose view of the run does not count.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from zlib import crc32

from localsgd.comm.communicator import Array
from localsgd.comm.errors import name_ranks
from localsgd.comm.meeting import ConditionTimer, is_alive, kill, process_words
from localsgd.comm.support.log import log
from localsgd.comm.waiting import Late, UnknownRanks

# The numbers in a worker's status page, int64 in shared memory that only this worker writes: its
# process number; a counter that grows while it lives; whether it has left; whether it has taken no
# step since a flush; the number of its last meeting; how many original workers it had lost then; in
# a replay, whether it has repeated all its steps; its step; and one more than the number of its
# shard of the data, or 0.
PROCESS, BEAT, GONE, RESTS, PHASE, LOST, REPEATED, AT_STEP, SHARD = range(9)
# The meeting before which its last collective failed, and the last one that it has asked for; the
# step after which it has asked to stop, and after which it has last checked that; and whether it
# was killed, which the worker that kills it writes.
FAILED, ASKS, STOPS, CHECKED, KILLED = range(9, 14)
# In a replay, the following numbers are the last merge of each fragment that the worker had.
HAD = 14

# How often to check whether others are alive.
_LOOK_EVERY_S = 0.25


class Roster:
    """The workers of a run.

    Attributes:
        me: this worker's number, which never changes.
        hosts: the original workers of every host.
        pages: the workers' status pages, by number.
        founders: the original workers.
        replacements: the workers that have replaced lost ones.
        lost: workers that no longer take part.
        cut_off: whether the others continue without this worker.
        tell: called when a worker is lost.
        now: returns the time in seconds.
        kind: what messages call a worker: "rank", or "worker" if it is several ranks.
    """

    kind = "rank"

    def __init__(
        self,
        me: int,
        hosts: Sequence[Sequence[int]],
        pages: Mapping[int, Array],
        lost_after_s: float,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """``lost_after_s`` is how long a worker may give no sign of life."""
        self.me, self.hosts, self.pages = me, [list(host) for host in hosts], dict(pages)
        self.founders = sorted(worker for host in hosts for worker in host)
        self.lost: set[int] = set()
        self.replacements: set[int] = set()
        self.cut_off = False
        self.tell: Callable[[], object] = lambda: None
        self.now, self._looked_at = now, now()
        self._silence = ConditionTimer(lost_after_s, now)
        # The heartbeats of each worker, and how much has arrived from it, at the last check.
        self._signs: dict[int, tuple[int, int]] = {}
        self._heard: dict[int, int] = {}
        self.page[PROCESS] = os.getpid()
        self.page[SHARD] = me + 1 if me in self.founders else 0

    @property
    def page(self) -> Array:
        """This worker's status page."""
        return self.pages[self.me]

    @property
    def live(self) -> list[int]:
        """All workers that take part."""
        return sorted(self.pages.keys() - self.lost)

    @property
    def present(self) -> list[int]:
        """The remaining original workers."""
        return [worker for worker in self.founders if worker not in self.lost]

    @property
    def crew(self) -> list[int]:
        """The remaining original workers and replacements; the first one leads."""
        return [*self.present, *sorted(self.replacements - self.lost)]

    @property
    def leads(self) -> bool:
        """Whether this worker does what only one worker must do."""
        return self.crew[:1] == [self.me]

    @property
    def others(self) -> list[int]:
        """The crew without this worker."""
        return [worker for worker in self.crew if worker != self.me]

    @property
    def home(self) -> int:
        """The number of this worker's host."""
        return self.host_of(self.me)

    @property
    def is_over(self) -> bool:
        """Whether the original workers have finished the run, or no worker of the crew is left."""
        finished = not self.present and any(map(self._has_finished, self.founders))
        return finished or not self.crew

    @property
    def is_stopping(self) -> bool:
        """Whether an original worker or a replacement has asked all to save and end."""
        return any(self.pages[worker][STOPS] for worker in (*self.founders, *self.replacements))

    @property
    def saves_alone(self) -> bool:
        """Whether this worker must save checkpoints, since all original ones are lost."""
        have_saved = any(
            self.pages[each][STOPS] and self.pages[each][RESTS] for each in self.founders
        )
        return self.leads and not (self.present or self.is_over or have_saved)

    @property
    def vacant(self) -> int:
        """The number of workers that were lost before their end and have not been replaced yet."""
        gone = {*self.founders, *self.replacements} & self.lost
        return len(self.founders) - len(self.crew) - sum(map(self._has_finished, gone))

    def admit(self, worker: int, page: Array, *, is_replacement: bool) -> None:
        """Adds a worker that has joined."""
        self.pages = {**self.pages, worker: page}
        if is_replacement:
            self.replacements = self.replacements | {worker}

    def host_of(self, worker: int) -> int:
        """The number of a worker's host. A worker that joined later has its own."""
        hosts = (number for number, host in enumerate(self.hosts) if worker in host)
        return next(hosts, len(self.hosts) + worker)

    def keeper(self, fragment: int, host: int) -> int | None:
        """The worker that stores a fragment for a host; None if none is left there."""
        first = len(self.hosts)
        there = _turned(self.hosts[host], fragment // first) if host < first else [host - first]
        return next((worker for worker in there if worker not in self.lost), None)

    def owner(self, fragment: int) -> int:
        """The worker that merges a fragment; -1 if none is left that could."""
        return next(iter(self._keepers(fragment)), -1)

    def seeks(self, worker: int) -> bool:
        """Whether this worker connects to another one, and not the other one to this."""
        is_guest = self.me not in {*self.founders, *self.replacements}
        return is_guest or worker < self.me

    def hear(self, worker: int) -> None:
        """Notes that a message of a worker on another host has arrived."""
        self._heard[worker] = self._heard.get(worker, 0) + 1

    def replica(self, fragment: int) -> int | None:
        """The worker on another host that gets a replica of the owner's state, or None.

        For a former owner it is the new owner.
        """
        return next((worker for worker in self._keepers(fragment) if worker != self.me), None)

    def behind(self, phase: int) -> list[int]:
        """The remaining original workers that have not reached this meeting."""
        return [worker for worker in self.present if self.pages[worker][PHASE] < phase]

    def beat(self) -> None:
        """Shows that this worker is alive."""
        self.page[BEAT] = self.page[BEAT] + 1

    def watch(self) -> None:
        """Checks which workers are alive, and kills those of this host that do not respond."""
        now = self.now()
        if now - self._looked_at >= _LOOK_EVERY_S:
            self._looked_at = now
            for worker in self.live:
                if worker != self.me:
                    self._look_at(worker)

    def lose(self, worker: int, why: str) -> None:
        """Continues without a worker, permanently."""
        if worker in self.lost or worker == self.me:
            return
        page = self.pages.get(worker)
        # A new set, since other threads may be iterating over the old one.
        self.lost = self.lost | {worker}
        self.tell()
        live = self.live
        if live and live[0] == self.me and not (page is not None and page[RESTS]):
            text = f"{self.kind} {worker} is lost: {why}; {len(live)} left"
            log.warning(text)

    def _look_at(self, worker: int) -> None:
        page = self.pages[worker]
        process = int(page[PROCESS])
        if page[GONE]:
            self.lose(worker, "it has ended")
            return
        here = self.host_of(worker) == self.home
        # Before it has begun, its page is empty.
        if here and process in (0, os.getpid()):
            return
        if here and not is_alive(process):
            self.lose(
                worker, f"its process, {process}, {'was killed' if page[KILLED] else 'has died'}"
            )
            return
        signs = int(page[BEAT]), self._heard.get(worker, 0)
        is_silent, self._signs[worker] = self._signs.get(worker) == signs, signs
        if not self._silence.too_long(worker, is_so=is_silent):
            return
        patience_s = self._silence.patience_s
        if not here:
            self.lose(worker, f"its host has not responded for {patience_s:g} s")
            return
        if not page[KILLED]:
            page[KILLED] = 1
            log.warning(
                f"{self.kind} {worker} is killed, since it gave no sign of life for "
                f"{patience_s:g} s. If it was busy in one call that holds Python's GIL, such as a "
                "solver or a compiled loop, raise lost_after_s"
            )
        # Another worker may write in its place only after it is dead.
        kill(process)

    def missed(self, step: int) -> list[int]:
        """The original workers that were lost before their end, as seen from this worker's step.

        A program without a flush may end on one worker while slower ones take their last steps.
        """

        def is_missed(worker: int) -> bool:
            page = self.pages[worker]
            return not page[RESTS] and (not page[GONE] or page[AT_STEP] < step)

        return [worker for worker in self.founders if worker in self.lost and is_missed(worker)]

    def _has_finished(self, worker: int) -> bool:
        """Whether a worker has ended after a flush, as programs do."""
        page = self.pages[worker]
        return bool(page[GONE] and page[RESTS])

    def _keepers(self, fragment: int) -> list[int]:
        """The workers that store a fragment, one for each original host, then replacements.

        The order of any two workers never changes. So no worker takes over a fragment from another
        one because of what only it has seen.
        """
        hosts = _turned(range(len(self.hosts)), fragment)
        found = (self.keeper(fragment, host) for host in hosts)
        later = sorted(
            self.replacements - self.lost, key=lambda worker: crc32(b"%d %d" % (fragment, worker))
        )
        return [*(worker for worker in found if worker is not None), *later]


class WorkerMonitor(UnknownRanks):
    """What a waiting worker knows of the others, for the message about a long wait.

    The background notices lost workers, which are then not waited for.
    """

    def __init__(self, roster: Roster, where: str, *, has_deadline: bool) -> None:
        """
        Args:
            where: the operation in which this worker waits.
            has_deadline: whether a wait may end with an error. It may not if others may still have
                many steps to take.
        """
        super().__init__(roster.me, "", lambda missing: None)
        self._roster, self._where, self.has_deadline = roster, where, has_deadline
        self.kind = roster.kind

    def late(self, missing: Sequence[int]) -> Late:
        late = sorted(missing)
        return Late(
            late, [self._words_of(worker) for worker in late], self._where, self._names(late)
        )

    def should_report(self, missing: Sequence[int], since: float) -> bool:
        """The first worker of the crew that waits prints the message.

        A worker that joined later prints it in any case, since the others do not wait with it.
        """
        roster = self._roster
        waiting = [worker for worker in roster.crew if worker not in missing]
        return roster.me not in roster.founders or waiting[:1] == [roster.me]

    def _names(self, workers: Sequence[int]) -> str:
        return name_ranks(workers).replace("rank", self._roster.kind)

    def _words_of(self, worker: int) -> str:
        roster, name = self._roster, self._names([worker])
        page = roster.pages.get(worker)
        if page is None:
            return f"{name} has not joined yet"
        is_here = roster.host_of(worker) == roster.home
        place = process_words(int(page[PROCESS])) if is_here else ", on another host"
        return f"{name} is at step {page[AT_STEP]}{place}"


def _turned(items: Sequence[int], by: int) -> list[int]:
    begin = by % len(items)
    return [*items[begin:], *items[:begin]]
