"""How many hosts exchange their headers and small data: in pairs, by recursive doubling.

The hosts form a binary tree. Its lowest full level has the largest power of two of nodes, each with
one host or two. In each *stage*, a host swaps all that it knows with a host of the sibling node, so
H hosts need about log2 H stages. The second host of a node takes no part in them: it hands its
share to the first, and gets the whole at the end.

Ranks choose their peers on another host as in ``exchange.py``, whatever their call is.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate

import numpy as np

from ..communicator import Array
from ..topology import Topology
from ..waiting import Mail
from .board import EQUAL_BYTES, HEADER_BYTES
from .exchange import Cargo, Exchange, Outbox, Sent, most_offered

# The data of a message is sent log2 H times instead of twice, which saves nearly 2 H messages.
_ROOM_BYTES_PER_HOST = 4 << 10
_LEAST_ROOM_BYTES = 64 << 10
_MOST_ROOM_BYTES = 128 << 10
_LENGTH_BYTES = 8


class Stage:
    """A host's messages with a peer, which are about the hosts ``sent`` and ``received``.

    An empty range stands for no message.

    Attributes:
        comes_second: whether this host's values follow those that it receives.
        has_the_whole: whether what it receives includes its own values.
    """

    def __init__(self, peer: int, sent: range, received: range) -> None:
        self.peer = peer
        self.sent = sent
        self.received = received
        self.comes_second = received.start < sent.start
        self.has_the_whole = bool(sent) and sent.start in received

    def joined(self, own: bytes, theirs: bytes) -> bytes:
        """What a host knows after this stage, in the order of the hosts."""
        if self.has_the_whole:
            return theirs
        return theirs + own if self.comes_second else own + theirs


def node_starts(hosts: int) -> list[int]:
    """The first host of each node on the lowest full level, and then the number of hosts."""
    nodes = 1 << (hosts.bit_length() - 1)
    return [node * hosts // nodes for node in range(nodes + 1)]


def count_stages(hosts: int) -> int:
    """How many messages follow each other until all hosts have all headers."""
    levels = hosts.bit_length() - 1
    return levels if hosts == 1 << levels else levels + 2


def paired_bytes(hosts: int) -> int:
    """The largest buffer that travels with the headers."""
    return min(max(_ROOM_BYTES_PER_HOST * hosts, _LEAST_ROOM_BYTES), _MOST_ROOM_BYTES)


def stages_of(host: int, hosts: int) -> list[Stage]:
    starts = node_starts(hosts)
    node = bisect_right(starts, host) - 1
    if host != starts[node]:
        return [Stage(host - 1, range(host, host + 1), range(hosts))]

    def subtree(member: int, nodes: int) -> range:
        first = member - member % nodes
        return range(starts[first], starts[first + nodes])

    stages = []
    for level in range(hosts.bit_length() - 1):
        nodes = 1 << level
        sibling = node ^ nodes
        stages.append(Stage(starts[sibling], subtree(node, nodes), subtree(sibling, nodes)))
    if len(subtree(node, 1)) == 1:
        return stages
    second = host + 1
    fetch = Stage(second, range(0), range(second, second + 1))
    return [fetch, *stages, Stage(second, range(hosts), range(0))]


class PairExchange(Exchange):
    """One rank's messages to and from the peers of its host.

    Attributes:
        stages: those of this rank's host.
    """

    def __init__(self, mail: Mail, topology: Topology, rank: int) -> None:
        super().__init__(mail)
        hosts = len(topology.hosts)
        home = topology.host_of[rank]
        mine = topology.hosts[home]
        me = mine.index(rank)
        self.stages = stages_of(home, hosts)
        self.room = paired_bytes(hosts)
        self._last = max(index for index, stage in enumerate(self.stages) if stage.received)
        peers = [topology.hosts[stage.peer] for stage in self.stages]
        self._sources = [ranks[me % len(ranks)] for ranks in peers]
        self._readers = [ranks[me :: len(mine)] for ranks in peers]
        self.readers = sorted({reader for readers in self._readers for reader in readers})
        self._first_ranks = list(accumulate(map(len, topology.hosts), initial=0))
        description_bytes = max(most_offered(topology), HEADER_BYTES * topology.most_neighbours)
        data_bytes = max(self.room, hosts * (_LENGTH_BYTES + description_bytes))
        # The stages follow each other, so they share it.
        self._inbox = np.empty(HEADER_BYTES * topology.size + data_bytes, np.uint8)
        self._tables = [
            self._inbox.data[: self._table_bytes(each.received)] for each in self.stages
        ]
        self._without_data: list[Outbox] = []
        self._descriptions = Descriptions(self, b"")

    def count_ranks(self, hosts: range) -> int:
        return self._first_ranks[hosts.stop] - self._first_ranks[hosts.start]

    def _table_bytes(self, hosts: range) -> int:
        return HEADER_BYTES * self.count_ranks(hosts)

    def outbox(self, index: int, nbytes: int, *, is_payload: bool = True) -> Outbox:
        """The messages of a stage, with so many bytes of data."""
        stage = self.stages[index]
        receives = [(self._inbox, self._sources[index])] if stage.received else []
        readers = self._readers[index] if stage.sent else []
        table_bytes = self._table_bytes(stage.sent)
        return Outbox(self._mail, receives, readers, table_bytes, [nbytes], is_payload)

    def inbox(self, index: int) -> Array:
        """The bytes in which the data of a stage arrives, until the next stage."""
        return self._inbox[len(self._tables[index]) :]

    def describe(self, description: Array) -> Cargo:
        record = description.nbytes.to_bytes(_LENGTH_BYTES, "little") + description.tobytes()
        self._descriptions = Descriptions(self, record)
        return self._descriptions

    def descriptions(self) -> list[Array]:
        records = np.frombuffer(self._descriptions.records, np.uint8)
        return [records[place] for place in _places(records, len(self._first_ranks) - 1)]

    def free_requests(self) -> None:
        self._without_data = []

    def trade(
        self, table: bytes, offer: Outbox | Cargo | None, send_early: Callable[[], Sent] | None
    ) -> bytes:
        assert not isinstance(offer, Outbox)
        if not self._without_data:
            self._without_data = [self.outbox(index, 0) for index in range(len(self.stages))]
        call = table[:EQUAL_BYTES]
        for index, stage in enumerate(self.stages):
            outbox = self._without_data[index] if offer is None else offer.outbox(index)
            self._transfer(outbox, table if stage.sent else b"", send_early, index == self._last)
            if not stage.received:
                continue
            theirs = bytes(self._tables[index])
            table = stage.joined(table, theirs)
            if theirs.count(call) * HEADER_BYTES != len(theirs):
                offer = send_early = None
            if offer is not None:
                offer.take(index, table)
        return table


class Descriptions:
    """A ``Cargo`` that collects some bytes from each host.

    Attributes:
        records: for each host that is known so far, a length and so many bytes.
    """

    def __init__(self, exchange: PairExchange, records: bytes) -> None:
        self._exchange = exchange
        self.records = records

    def outbox(self, index: int) -> Outbox:
        outbox = self._exchange.outbox(index, len(self.records), is_payload=False)
        outbox.data[0][...] = np.frombuffer(self.records, np.uint8)
        return outbox

    def take(self, index: int, table: bytes) -> None:
        stage = self._exchange.stages[index]
        inbox = self._exchange.inbox(index)
        stop = _places(inbox, len(stage.received))[-1].stop
        self.records = stage.joined(self.records, inbox[:stop].tobytes())


def _places(records: Array, count: int) -> Sequence[slice]:
    """Where the bytes of the first records are."""
    data = records.data
    places = []
    stop = 0
    for _ in range(count):
        start = stop + _LENGTH_BYTES
        stop = start + int.from_bytes(data[stop:start], "little")
        places.append(slice(start, stop))
    return places
