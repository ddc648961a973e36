"""The ranks of a group: how they connect, and how some are lost and others join.

Then the ranks connect again; the group object and the memory of buffers are kept. The operations of
a group are in ``group.py``.
"""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache

from ..changes import Change
from ..communicator import Array, Call, Communicator, Json, Traffic, Transport
from ..errors import RankFailure, name_ranks
from ..meeting import (
    Board,
    Collective,
    ConditionTimer,
    Handshake,
    PeerMonitor,
    Progress,
    digest,
    page_bytes,
    small_bytes,
)
from ..memory import CannotMap, Regions, share
from ..support.log import log
from ..topology import Topology
from ..waiting import Background, Mail, Monitor, Pace, Patience, UnknownRanks, Waiter, leave_at_exit
from .nonmember import NON_MEMBER
from .placement import Placement

# Longer than it takes to receive a message that was sent before its sender left.
_ON_ITS_WAY_S = 0.5
# How many seconds longer to wait for other hosts, whose ranks may still wait for silent ones.
_MORE_S = 5.0


@dataclass(frozen=True)
class Setting:
    """What a group shares with the groups that are split from it.

    Attributes:
        patience: how long a rank waits for others.
        regions: this rank's shared memory.
        progress: the progress that ranks of this host report to each other in all groups; None
            until the first group is set up.
        pace: the simulated clock; None in real time.
        identity: identifies this rank's host.
        later: whether ranks that join later must be able to map this rank's memory.
    """

    patience: Patience
    regions: Regions
    progress: Progress | None = None
    pace: Pace | None = None
    identity: str = ""
    later: bool = False

    @property
    def clock(self) -> Callable[[], float]:
        """Returns seconds."""
        return time.monotonic if self.pace is None else self.pace.now

    def waiter(self, monitor: Monitor, progress: Callable[[], bool] | None = None) -> Waiter:
        """Waits for ranks about which the monitor provides information."""
        pause = None if self.pace is None else self.pace.pause
        return Waiter(self.patience, monitor, self.clock, pause, progress)


class Members(Communicator):
    """The ranks of a group, and what they need to communicate.

    Attributes:
        transport: carries this group's messages.
        placement: which host each rank is on; None for a group that was split from another.
    """

    def __init__(
        self,
        transport: Transport,
        topology: Topology,
        world_ranks: Sequence[int],
        number: int,
        setting: Setting,
        placement: Placement | None = None,
    ) -> None:
        """Connects to the other ranks; collective.

        Args:
            world_ranks: for each rank of this group, its rank among all workers.
            number: identifies the group; equal on all its ranks.
            placement: which host each rank is on, for a group of all workers.

        Raises:
            CannotMap: on every rank, if ranks of one host cannot map each other's memory.
        """
        self._setting, self._number, self.placement = setting, number, placement
        # The world rank of the next worker that joins: one that was never used.
        self._next = max(world_ranks) + 1
        pace = setting.pace
        self._background = Background(None if pace is None else pace.executor)
        self._has_warned, self._earlier = False, Traffic()
        # The last growth of the group, until all ranks are known to have connected.
        self._growing: Change | None = None
        self._meet(transport, topology, world_ranks)
        leave_at_exit(self)

    @abstractmethod
    def _moved(self) -> Traffic: ...

    def _meet(self, transport: Transport, topology: Topology, world_ranks: Sequence[int]) -> None:
        """Connects these ranks; collective."""
        setting = self._setting
        self.rank, self.size, self.topology = transport.rank, transport.size, topology
        self.transport, self._is_met = transport, False
        ranks = topology.neighbours(self.rank)
        self._neighbours = tuple(world_ranks[rank] for rank in ranks)
        self._world_ranks = transport.names = tuple(world_ranks)
        self._everyone = _as_set(self._world_ranks)
        unknown = UnknownRanks(self.rank, "not joined", transport.check)
        pace, clock = setting.pace, setting.clock
        mail = Mail(transport, setting.waiter(unknown))
        self._small_bytes = small_bytes(topology, sends_on_request=transport.sends_on_request)
        pages = share(mail.collect, topology, self.rank, page_bytes(self._small_bytes))
        pids = list(pages.pids.values())
        self._board = Board(pages.blocks, ranks, pids, self.rank, self._world_ranks)
        progress = setting.progress or Progress(
            dict(zip(self._neighbours, pages.blocks, strict=True)), world_ranks[self.rank]
        )
        self._setting, self.progress = replace(setting, progress=progress), progress.steps
        stopped_s = math.inf
        if transport.fault_tolerant:
            stopped_s = setting.patience.stopped_after_s()
            if len(topology.hosts) > 1:
                transport.end_when_stopped(stopped_s)
        monitor = PeerMonitor(
            self._board,
            progress,
            transport,
            topology,
            self._number,
            clock,
            stopped_s,
            # In a simulation it is known whether any rank can continue.
            _ON_ITS_WAY_S if pace is None else math.inf,
        )
        self._monitor = monitor
        self._waiter = setting.waiter(monitor, transport.make_progress)
        self._mail = Mail(transport, self._waiter)
        self._handshake = Handshake(
            self._board, self._mail, monitor, self._waiter, topology, self.rank
        )
        progress.groups[self._number] = self._handshake
        self._one_host = len(topology.hosts) == 1
        self._collective = Collective(
            self._background,
            self._handshake,
            self._board.moments,
            clock if pace is None else pace.begin,
            clock if pace is None else pace.ends(self._moved, self._number),
        )
        self._is_met = True

    @property
    def started_as(self) -> Sequence[int]:
        return self._world_ranks

    @property
    def closed(self) -> bool:
        """Whether ``close`` was called, or this process was forked from the rank's process."""
        return self._collective.closed

    @property
    def growable(self) -> bool:
        return self.transport.growable and self.placement is not None

    @property
    def joining(self) -> bool:
        return self.transport.joins or self.called is not None

    @property
    def called(self) -> Call | None:
        return self.transport.called

    def call(self, facts: Json) -> Callable[[], bool]:
        return self.transport.call(facts)

    @property
    def summoned(self) -> int:
        return self.transport.summoned()

    def summon(self, count: int) -> None:
        self._require_growable()
        self.transport.summon(count)

    def _require_growable(self) -> None:
        if not self.growable:
            raise ValueError(
                "workers can only join the group of all workers, in a job started with localsgd "
                "run --fault-tolerant --respawn or run_threads(fault_tolerant=True, "
                f"respawn=True), got {self!r}"
            )

    def close(self) -> None:
        if not self.closed:
            self._background.drain()
            self._background.close()
            self._collective.closed = True
            self.leave()
            self.transport.close()

    def leave(self) -> None:
        """Tells the other ranks that this one has left the group."""
        self._handshake.leave()

    def check(self) -> None:
        """Raises RankFailure if another rank has failed, unless the job has left it behind."""
        if not self.closed and not self.transport.is_outdated():
            self._monitor.check_failed([rank for rank in range(self.size) if rank != self.rank])

    def continue_without(self, ranks: Sequence[int]) -> None:
        self.transport.check(())
        if ranks and not self.transport.fault_tolerant:
            raise RankFailure(
                f"{name_ranks(ranks)} ended before the others; to continue without lost ranks, "
                "start the job with localsgd run --fault-tolerant",
                ranks,
            )

    def fail(self, error: BaseException) -> None:
        """Tells the other ranks that this one ends because of an error."""
        self._handshake.fail(error)

    def disown(self) -> None:
        """Makes this copy unusable, in a process that was forked from the rank's process."""
        self._collective.closed, self.progress = True, NON_MEMBER.progress
        self._collective.forked_from = f"rank {self.rank} of {self.size}"

    @property
    def local_rank(self) -> int:
        return self.topology.neighbours(self.rank).index(self.rank)

    def _warn_of_private_memory(self, reason: Exception | str) -> None:
        if self.rank == 0 and not self._has_warned:
            self._has_warned = True
            words = "memory is not shared, which makes averaging slower"
            log.warning(f"{words}: {reason}")

    def shrink(self, *, silent: Sequence[int] = ()) -> Change:
        self._collective.require_open()
        # Ranks that wait for this one elsewhere must call shrink, too.
        self._handshake.fail(RankFailure("this rank continues without the lost ranks", []))
        deadline_s = self._waiter.deadline_s
        # If some ranks have not connected since the group grew, silent ranks cannot be identified.
        if self.transport.fault_tolerant and self._is_met and self._growing is None:
            for rank in silent:
                self._board.kill(rank)
            self._end_silent(deadline_s)
        self._background.drain()
        own = self._handshake.error
        if own is not None and self._background.is_unseen(own):
            raise own
        before, world_ranks, traffic = self.topology, self._world_ranks, self.traffic
        growing, self._growing = self._growing, None
        # Ranks of other hosts may still be waiting for silent ranks of theirs.
        transport, numbers = self.transport.shrink(2 * deadline_s + _MORE_S)
        self._earlier = traffic
        self._number = digest(self._number, "shrunk")
        if self.placement is not None:
            self.placement = self.placement.without_others(numbers)
        self._meet(transport, before.restrict(numbers), [world_ranks[rank] for rank in numbers])
        change = Change(before, tuple(numbers), self._memory_of(world_ranks))
        return change if growing is None else growing.then(change)

    def grow(self, reason_against: Callable[[Json], str]) -> Change | None:
        self._require_growable()
        found = self.collect(self._candidate(reason_against))[0]
        if found is None:
            return None
        ticket, identity = found
        self._background.drain()
        facts = {
            "identity": identity,
            "world ranks": self._world_ranks,
            "number": self._number,
            "next": self._next,
            "placement": self.placement and asdict(self.placement),
        }
        made = self.transport.admit(ticket, facts, self._waiter.deadline_s)
        return self._enlarged(made, facts)

    def join(self, offer: Json) -> Change:
        if not self.transport.joins:
            raise ValueError(
                f"only a worker that was started to join a running job can join one, got {self!r}"
            )
        return self._enlarged(*self.transport.join([self._setting.identity, offer]))

    def _candidate(self, reason_against: Callable[[Json], str]) -> Json | None:
        """On rank 0, a worker that can join, with its host; refuses those that cannot."""
        for ticket, (identity, offer) in self.transport.offers() if self.rank == 0 else ():
            reason = reason_against(offer)
            if not reason:
                return [ticket, identity]
            self.transport.refuse(ticket, reason)
            log.warning(f"a worker cannot join: {reason}")
        return None

    def _enlarged(self, transport: Transport, facts: Json) -> Change:
        """Connects all ranks again, with the new one as the last. Collective."""
        # Ranks that still wait for this one in the former group see that it has left.
        self._handshake.leave()
        placement = Placement(**facts["placement"])
        before, world_ranks = placement.topology, [*facts["world ranks"], facts["next"]]
        self._earlier, self._next = self.traffic, facts["next"] + 1
        self._number = digest(facts["number"], "grown")
        steps = self.progress[0]
        self._setting = replace(self._setting, progress=None, later=True)
        numbers = tuple(range(before.size))
        self._growing = Change(before, numbers, self._memory_of(world_ranks), grown=True)
        self.placement = placement.with_one(facts["identity"])
        try:
            self._meet(transport, self.placement.topology, world_ranks)
        except CannotMap:
            self.placement = placement.with_one_apart(facts["identity"])
            self._meet(transport, self.placement.topology, world_ranks)
        self.progress[0] = steps
        self.barrier()
        change, self._growing = self._growing, None
        return change

    def _memory_of(self, world_ranks: Sequence[int]) -> Callable[[Array, int], Array | None]:
        """Finds the counterpart of a buffer by the former number of its rank, for ``Change``."""

        def memory_of(buffer: Array, number: int) -> Array | None:
            theirs = world_ranks[number]
            if theirs == self._world_ranks[self.rank]:
                return buffer
            region = self._setting.regions.holding(buffer)
            if region is None or theirs not in region.others:
                return None
            return region.views(buffer, [theirs])[0]

        return memory_of

    def _end_silent(self, deadline_s: float) -> None:
        """Waits until all ranks of this host have stopped waiting; kills those that do not."""
        setting, board = self._setting, self._board
        stopped = ConditionTimer(setting.patience.stopped_after_s(), setting.clock)

        def check(missing: Sequence[int]) -> None:
            board.beat()
            for rank in missing:
                if stopped.too_long(rank, is_so=board.is_stopped(rank)):
                    board.kill(rank)

        neighbours = UnknownRanks(self.rank, "they are still in a call", check)
        try:
            replace(setting, patience=Patience(deadline_s)).waiter(neighbours).until(
                lambda: not board.active(), board.active
            )
        except RankFailure as error:
            for rank in error.ranks:
                board.kill(rank)


@lru_cache(maxsize=16)
def _as_set(ranks: tuple[int, ...]) -> frozenset[int]:
    """Kept, since thousands of simulated workers share the same set."""
    return frozenset(ranks)
