"""Exchanges headers between hosts at the start of a collective, with the data of small ones.

Each rank gets the headers of another host in one message from one rank there: rank l of a host
receives from rank l mod L of each host with L ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np

from ..contract import Array
from ..topology import Topology
from ..waiting import CONTROL, Mail
from .board import HEADER_BYTES, SMALL_BYTES

# Each rank of a host sends the host's values to every other host. On a slow link, more bytes than
# this take longer than the messages that they save.
_HOST_BYTES = 65_536
# The largest small reduction of two ranks; it is below Open MPI's eager limit for TCP.
_PAIR_BYTES = 40_960

# The destination and the number of bytes of each message that was sent.
Sent: TypeAlias = Sequence[tuple[int, int]]


def most_offered(topology: Topology) -> int:
    """How many bytes a host may send every other with its ranks' headers; equal on all ranks."""
    messages = (len(topology.hosts) - 1) * topology.most_neighbours
    return min(SMALL_BYTES, _HOST_BYTES // max(messages, 1))


def small_bytes(topology: Topology, *, sends_on_request: bool) -> int:
    """The size up to which a reduction exchanges its values together with the headers.

    Each rank then reads the values of all ranks, so a small group can afford more. Two hosts with
    one rank each would swap their values anyway. But if the transport ``sends_on_request``, a
    long message of unknown length takes another round trip.
    """
    if len(topology.hosts) == 1 or (topology.size == 2 and not sends_on_request):
        pairs = (topology.size + 1) // 2
        return max(SMALL_BYTES, _PAIR_BYTES // pairs)
    return most_offered(topology)


class Exchange:
    """One rank's messages to and from other hosts.

    Attributes:
        readers: the ranks of other hosts to which this one sends.
        offers: for each host, the data that came with its headers in the last collective, as bytes.
        sent_early: what this rank sent in the last collective before it had all headers.
    """

    def __init__(self, mail: Mail, topology: Topology, rank: int) -> None:
        self._mail, self._hosts, self._home = mail, topology.hosts, topology.host_of[rank]
        self._room = small_bytes(topology, sends_on_request=mail.sends_on_request)
        mine = topology.hosts[self._home]
        me = mine.index(rank)
        away = [(host, ranks) for host, ranks in enumerate(topology.hosts) if host != self._home]
        self.readers = [r for _, ranks in away for r in ranks[me :: len(mine)]]
        # The rank that sends the headers of each other host.
        self._sources = {host: ranks[me % len(ranks)] for host, ranks in away}
        self.offers: list[Array] = [np.empty(0, np.uint8)] * len(topology.hosts)
        self.sent_early: list[tuple[int, int]] = []

    def trade(
        self,
        table: bytes,
        offer: Array | None,
        *,
        is_payload: bool,
        send_early: Callable[[], Sent] | None,
    ) -> list[bytes]:
        """Returns, for each host, the concatenated headers of its ranks.

        Args:
            table: the headers of this rank's host.
            offer: up to ``small_bytes`` bytes of data for the ranks of other hosts.
            is_payload: whether the traffic statistics count this data as payload, not as headers.
            send_early: as in ``Handshake.enter``.
        """
        mail, tables = self._mail, [table] * len(self._hosts)
        arrivals = {}
        for host, source in self._sources.items():
            end = HEADER_BYTES * len(self._hosts[host])
            # Data that describes the ranks' values may be as long as their headers.
            into = np.empty(end + max(self._room, end), np.uint8)
            arrivals[host] = end, into, mail.receive_up_to(into, source)
        # Bytes, which workers that are threads need not copy.
        message = np.frombuffer(table if offer is None else table + offer.tobytes(), np.uint8)
        self.offers[self._home] = message[len(table) :]
        control = len(table) if is_payload else message.size
        outgoing = [mail.send(message, dest, CONTROL, control) for dest in self.readers]

        def missing() -> list[int]:
            return [
                self._sources[host] for host, (_, _, came) in arrivals.items() if not came.done()
            ]

        still = [came for _, _, came in arrivals.values()]

        def all_here() -> bool:
            while still and still[-1].done():
                still.pop()
            return not still

        while send_early and not all_here() and (messages := send_early()):
            self.sent_early += messages
        # Another host may be many steps behind.
        mail.until(all_here, missing, backs_off=True)
        for host, (end, into, came) in arrivals.items():
            nbytes = mail.count_up_to(came, end if is_payload else came.nbytes)
            tables[host] = into[:end].tobytes()
            self.offers[host] = into[end:nbytes]
        for sent, dest in zip(outgoing, self.readers, strict=True):
            mail.wait(sent, dest)
        return tables
