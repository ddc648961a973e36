"""Exchanges headers between hosts at the start of a collective, together with its first data.

Each rank gets the headers of another host in one message from one rank there: rank l of a host
receives from rank l mod L of each host with L ranks. These messages do not depend on the call, so
ranks that make different calls still find that out. Many hosts use ``pairs.py`` instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Sequence
from typing import Protocol

import numpy as np

from ..communicator import Array
from ..topology import Topology
from ..transport import Post
from ..waiting import CONTROL, Mail
from .board import HEADER_BYTES, SMALL_BYTES

# Each rank of a host sends the host's values to every other host. On a slow link, more bytes than
# this take longer than the messages that they save.
_HOST_BYTES = 65_536
# The largest small reduction of two ranks; it is below Open MPI's eager limit for TCP.
_PAIR_BYTES = 40_960
# With more data for each host, two chunks are faster, since they overlap on a distant link.
_ROOM_BYTES = 256 << 10
# A rank's memory for the data that comes with the headers of all hosts.
_INBOX_BYTES = 1 << 20

# The destination and the number of bytes of each message that was sent.
type Sent = Sequence[tuple[int, int]]


def most_offered(topology: Topology) -> int:
    """How many bytes a host may send every other with its ranks' headers; equal on all ranks."""
    messages = (len(topology.hosts) - 1) * topology.most_neighbours
    return min(SMALL_BYTES, _HOST_BYTES // max(messages, 1))


def small_bytes(topology: Topology, *, sends_on_request: bool) -> int:
    """The size up to which each rank gets the values of all hosts together with their headers.

    Each rank then reads the values of all ranks, so a small group can afford more. Two hosts with
    one rank each would swap their values anyway. But if the transport ``sends_on_request``, a
    long message of unknown length takes another round trip.
    """
    if len(topology.hosts) == 1 or (topology.size == 2 and not sends_on_request):
        pairs = (topology.size + 1) // 2
        return max(SMALL_BYTES, _PAIR_BYTES // pairs)
    return most_offered(topology)


def room_bytes(topology: Topology, mail: Mail) -> int:
    """The most bytes of data in one message with headers; equal on all ranks."""
    least = small_bytes(topology, sends_on_request=mail.sends_on_request)
    if mail.sends_on_request:
        return least
    most = min(_ROOM_BYTES, mail.message_bytes, _INBOX_BYTES // len(topology.hosts))
    return max(least, most // 8 * 8)


class Outbox:
    """The messages with which a rank enters a collective: its host's headers, and then data.

    Attributes:
        data: the bytes for each reader, which the caller fills; only one array if they all get it.
        tables: the place of the headers in each message.
        requests: those of these messages, and of the messages from the other hosts.
        control_bytes, payload_bytes: what the traffic statistics count for all messages together.
    """

    def __init__(
        self,
        mail: Mail,
        receives: Sequence[Post],
        readers: Sequence[int],
        table_bytes: int,
        lengths: Sequence[int],
        is_payload: bool,
        only_to: Container[int] | None = None,
    ) -> None:
        """Readers that are not in ``only_to`` get only the headers."""
        messages = [np.empty(table_bytes + length, np.uint8) for length in lengths]
        self.data = [message[table_bytes:] for message in messages]
        self.tables = [message.data[:table_bytes] for message in messages]
        if len(messages) == 1:
            messages *= len(readers)
        if only_to is not None:
            messages = [
                message if reader in only_to else message[:table_bytes]
                for message, reader in zip(messages, readers, strict=True)
            ]
        self.requests = mail.prepare(receives, list(zip(messages, readers, strict=True)), CONTROL)
        total = sum(message.size for message in messages)
        self.control_bytes = table_bytes * len(readers) if is_payload else total
        self.payload_bytes = total - self.control_bytes


class Cargo(Protocol):
    """Data that travels with the headers in several stages, as long as they show the same call."""

    def outbox(self, index: int) -> Outbox:
        """The messages of a stage, with their data."""

    def take(self, index: int, table: bytes) -> None:
        """Reads the inbox of a stage; ``table`` has the headers that are known after it."""


class Exchange(ABC):
    """One rank's messages to and from other hosts.

    Attributes:
        readers: the ranks of other hosts to which this one sends, in the order of the hosts.
        room: the most bytes of data in a message of a reduction.
        sent_early: what this rank sent in the last collective before it had all headers.
    """

    readers: list[int]
    room: int

    def __init__(self, mail: Mail) -> None:
        self._mail = mail
        self.sent_early: list[tuple[int, int]] = []

    @abstractmethod
    def describe(self, description: Array) -> Outbox | Cargo:
        """An offer of an array that all hosts get, and that is not data of the caller."""

    @abstractmethod
    def descriptions(self) -> list[Array]:
        """For each host, bytes that begin with its array, after all have offered one."""

    @abstractmethod
    def free_requests(self) -> None:
        """MPI cannot free a communicator that still has requests."""

    @abstractmethod
    def trade(
        self, table: bytes, offer: Outbox | Cargo | None, send_early: Callable[[], Sent] | None
    ) -> bytes:
        """Sends this host's headers, and returns those of all hosts, in their order.

        Args:
            offer: has the data to send with them; the caller counts the data that arrives.
            send_early: as in ``Handshake.enter``.
        """

    def _transfer(
        self,
        outbox: Outbox,
        table: bytes,
        send_early: Callable[[], Sent] | None,
        is_last: bool = True,
    ) -> None:
        """Sends the messages with these headers, and waits for those of the other hosts.

        Unless they are the last, it sends early only once: later headers would queue behind more.
        """
        mail = self._mail
        for place in outbox.tables:
            place[:] = table
        requests = outbox.requests
        requests.start()
        mail.control += outbox.control_bytes
        mail.sent += outbox.payload_bytes
        # MPI copies a message twice if it arrives before its receive.
        if send_early and not mail.is_done_soon(requests.done):
            while messages := send_early():
                self.sent_early += messages
                if not is_last or requests.done():
                    break
        # Another host may be many steps behind.
        mail.until(requests.done, requests.missing, backs_off=True)


class DirectExchange(Exchange):
    """Has one message for each other host."""

    def __init__(self, mail: Mail, topology: Topology, rank: int) -> None:
        super().__init__(mail)
        self._home = topology.host_of[rank]
        mine = topology.hosts[self._home]
        me = mine.index(rank)
        away = [ranks for ranks in topology.hosts if ranks is not mine]
        self.readers = [reader for ranks in away for reader in ranks[me :: len(mine)]]
        self.room = room_bytes(topology, mail)
        self._table_bytes = HEADER_BYTES * len(mine)
        self._receives: list[Post] = []
        # The headers of each host, in the last messages.
        self._tables: list[memoryview | bytes] = []
        for ranks in away:
            table_bytes = HEADER_BYTES * len(ranks)
            # Data that describes the ranks' values may be as long as their headers.
            inbox = np.empty(table_bytes + max(self.room, table_bytes), np.uint8)
            self._receives.append((inbox, ranks[me % len(ranks)]))
            self._tables.append(inbox.data[:table_bytes])
        self._tables.insert(self._home, b"")
        self._without_data: Outbox | None = None
        self._last_outbox: Outbox | None = None

    def outbox(
        self,
        lengths: Sequence[int],
        *,
        is_payload: bool = True,
        only_to: Container[int] | None = None,
    ) -> Outbox:
        """For so many bytes to each reader; with one length, all get the same data."""
        return Outbox(
            self._mail,
            self._receives,
            self.readers,
            self._table_bytes,
            lengths,
            is_payload,
            only_to,
        )

    def describe(self, description: Array) -> Outbox:
        outbox = self.outbox([description.nbytes], is_payload=False)
        outbox.data[0][...] = description.view(np.uint8)
        return outbox

    def inbox(self, host: int) -> Array:
        """The bytes in which the data of another host arrives, until the next collective."""
        message, _ = self._receives[host - (host > self._home)]
        return message[len(self._tables[host]) :]

    def descriptions(self) -> list[Array]:
        hosts = range(len(self._tables))
        assert self._last_outbox is not None
        own = self._last_outbox.data[0]
        return [own if host == self._home else self.inbox(host) for host in hosts]

    def free_requests(self) -> None:
        self._without_data = self._last_outbox = None

    def trade(
        self, table: bytes, offer: Outbox | Cargo | None, send_early: Callable[[], Sent] | None
    ) -> bytes:
        if offer is None:
            offer = self._without_data = self._without_data or self.outbox([0])
        assert isinstance(offer, Outbox)
        self._last_outbox = offer
        self._transfer(offer, table, send_early)
        self._tables[self._home] = table
        return b"".join(self._tables)
