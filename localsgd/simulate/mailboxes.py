"""Mailboxes of simulated workers, in which messages arrive after their virtual travel time.

A host's link sends one message at a time, and receives one at a time, independently:

    leaves  = max(sent, the sender's link is free)
    arrives = when the receiver's link has been free for bytes / bandwidth since leaves + latency

Messages within a host take the latency and bandwidth of its memory, and do not delay each other.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence

from localsgd.comm import Topology
from localsgd.comm.communicator import Array
from localsgd.comm.transports import Key, Office
from localsgd.simulate.cluster import Link, levels_of
from localsgd.simulate.turns import Actor, Stage


class _Inbound:
    """The times at which a host's link is busy receiving."""

    def __init__(self) -> None:
        # Busy intervals, sorted and disjoint.
        self._busy: list[tuple[float, float]] = []

    def end_of(self, now: float, begin: float, takes_s: float) -> float:
        """When a message has arrived that starts to arrive at ``begin``.

        Args:
            now: the current time; no later message starts to arrive before it.
        """
        busy = self._busy
        del busy[: bisect_right(busy, now, key=lambda span: span[1])]
        first = last = bisect_right(busy, begin, key=lambda span: span[1])
        at = begin
        while last < len(busy) and busy[last][0] < at + takes_s:
            takes_s -= max(busy[last][0] - at, 0.0)
            at = busy[last][1]
            last += 1
        since = min(begin, busy[first][0]) if last > first else begin
        busy[first:last] = [(since, at + takes_s)]
        return at + takes_s


class Transfers:
    """The links of one simulation.

    Attributes:
        sent_bytes: the bytes that hosts have sent to each other so far, including headers.
    """

    def __init__(self, topology: Topology, network: Sequence[Link]) -> None:
        """
        Args:
            network: the links within and between hosts; one is enough if the other is not used.
        """
        hosts = len(topology.hosts)
        host, between = levels_of(topology, network, (topology.size > hosts, hosts > 1))
        self._host, self._between = host or network[0], between or network[0]
        self._host_of = topology.host_of
        self._sends_from = [0.0] * hosts
        self._inbound = [_Inbound() for _ in range(hosts)]
        self.sent_bytes = 0

    def arrival_s(self, now: float, nbytes: int, sender: int, receiver: int) -> float:
        """When a message that a worker sends now arrives. Call it once for every message."""
        source, target = self._host_of[sender], self._host_of[receiver]
        if source == target:
            if sender == receiver:
                return now
            link = self._host
            return now + link.latency_s + 8 * nbytes / link.bandwidth_bit_s
        link = self._between
        self.sent_bytes += nbytes
        takes_s = 8 * nbytes / link.bandwidth_bit_s
        leaves = max(now, self._sends_from[source])
        self._sends_from[source] = leaves + takes_s
        return self._inbound[target].end_of(now, leaves + link.latency_s, takes_s)

    def memory_s(self, nbytes: int) -> float:
        """How long a worker takes to read and write ``nbytes`` of others' memory on its host."""
        if nbytes == 0:
            return 0.0
        return self._host.latency_s + 8 * nbytes / self._host.bandwidth_bit_s


class Mailboxes(Office):
    """What simulated workers share.

    Attributes:
        joined: the workers that have met all others; before that, their messages take no time.
    """

    def __init__(
        self,
        actors: Sequence[Actor],
        stage: Stage,
        transfers: Transfers,
        *,
        fault_tolerant: bool,
    ) -> None:
        super().__init__(len(actors), fault_tolerant=fault_tolerant)
        self.joined: set[int] = set()
        self._actors, self._stage, self._transfers = actors, stage, transfers
        # The arrival times of the messages in every box, in order.
        self._arrivals: dict[Key, list[float]] = {}
        self._last_arrival = [0.0] * len(actors)

    def enter(self, rank: int) -> None:
        self._actors[rank].turn.acquire()

    def put(self, key: Key, message: Array, sender: int, receiver: int) -> Callable[[], bool]:
        now = arrives = self._stage.now
        if sender in self.joined:
            arrives = self._transfers.arrival_s(now, message.size, sender, receiver)
        super().put(key, message, sender, receiver)
        self._arrivals.setdefault(key, []).append(arrives)
        self._last_arrival[sender] = max(self._last_arrival[sender], arrives)
        self._stage.notify(receiver, arrives)
        return lambda: self._stage.now >= arrives

    def take(self, key: Key, into: Array, *, exact: bool) -> int | None:
        arrivals = self._arrivals.get(key)
        if not arrivals or arrivals[0] > self._stage.now:
            return None
        length = super().take(key, into, exact=exact)
        del arrivals[0]
        if not arrivals:
            del self._arrivals[key]
        return length

    def wait(self, worker: int, done: Callable[[], bool]) -> None:
        self._stage.alarm()
        while not done():
            self._stage.wait(done)

    def end(self, rank: int | None, error: BaseException | None) -> None:
        if rank is None:
            super().end(rank, error)
            self._stage.alarm()
            return
        # Others stop waiting for a worker that has ended, so its messages must arrive before.
        self._stage.sleep(self._last_arrival[rank])
        super().end(rank, error)
        # Nobody waits for a worker that has returned, unless it may be missed in ``meet``.
        if error is not None or self.fault_tolerant:
            self._stage.alarm()
        self._stage.end()
