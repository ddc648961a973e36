"""``Cluster``: hosts, workers and links, and how long a round takes on them.

A text such as ``host=50GB/s,1us; wan=100Mbit/s,50ms`` describes all levels of a network, from
within a host outward; the level ``host`` can be anywhere. A single level can be just ``1Gbit/s``,
with latency 0.

All hosts have the same number of workers. A round is modeled as the library does it: the ranks of a
host read and write each other's memory, then each rank exchanges its part with the other hosts. The
time to compress, the size of headers and queues at a receiver are ignored.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import DTypeLike

from localsgd.checks import checked_count, checked_number, make_fields_plain
from localsgd.comm import Codec
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.meeting import count_stages, paired_bytes
from localsgd.comm.reduction.network import chunk_count
from localsgd.comm.topology import MOST_RANKS, PAIRED_HOSTS
from localsgd.simulate.amounts import bits_a_second, seconds

_LEVEL = re.compile(r"(?:([A-Za-z][\w-]*)\s*=\s*)?([^,]+?)\s*(?:,\s*([^,]+?))?")
_LONGEST = 500
EXAMPLE = "host=50GB/s,1us; wan=100Mbit/s,50ms"


@dataclass(frozen=True)
class Link:
    """One level of a network.

    Attributes:
        name: the level's name.
        bandwidth_bit_s: what one end can send and, at the same time, receive, in bits per second.
        latency_s: seconds that a message takes in addition to its transfer.

    Raises:
        TypeError, ValueError: for a bandwidth that is not above 0, or a latency below 0.
    """

    name: str
    bandwidth_bit_s: float
    latency_s: float

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_number(f"the bandwidth of {self.name} in bit/s", self.bandwidth_bit_s, above=0)
        checked_number(f"the latency of {self.name} in seconds", self.latency_s)

    def __str__(self) -> str:
        return f"{self.name}={self.bandwidth_bit_s:.6g}bit/s,{self.latency_s:.6g}s"

    def allreduce_s(self, payload_bits: float, ends: int) -> float:
        """The minimum time of an all-reduce between ``ends`` ends of such links.

            2 payload (1 - 1/ends) / bandwidth + latency

        Source: Scaling Laws for DiLoCo (arXiv 2503.09799). ``Cluster.round_of`` has the time of a
        round of this library.
        """
        if ends < 2:
            return 0.0
        return 2 * payload_bits * (1 - 1 / ends) / self.bandwidth_bit_s + self.latency_s


# The networks that Scaling Laws for DiLoCo (arXiv 2503.09799) compares.
NETWORKS: Mapping[str, Link] = {
    "high": Link("high", 400e9, 1e-4),
    "medium": Link("medium", 100e9, 1e-3),
    "low": Link("low", 10e9, 1e-2),
}


def parse_network(text: str) -> tuple[Link, ...]:
    """Reads the levels of a network, from within a host outward.

    >>> for link in parse_network("host=50GB/s,1us; wan=100Mbit/s,50ms"):
    ...     print(link)
    host=4e+11bit/s,1e-06s
    wan=1e+08bit/s,0.05s

    Raises:
        ValueError: for a text of another form, a level that is given twice, or a number out of
            range.
    """
    if len(text) > _LONGEST:
        raise ValueError(f"network must have at most {_LONGEST:,} characters, got {len(text):,}")
    levels = [level.strip() for level in text.strip().rstrip(";").split(";")]
    found = [_parsed(level, text, may_be_unnamed=len(levels) == 1) for level in levels]
    names = [link.name for link in found]
    twice = next((name for name in names if names.count(name) > 1), None)
    if twice is not None:
        raise ValueError(f"network must name every level once, got {twice!r} twice in {text!r}")
    return tuple(sorted(found, key=lambda link: link.name != "host"))


def levels_of(hosts: object, network: Sequence[Link], several: Sequence[bool]) -> list[Link | None]:
    """The links within and between hosts; one is enough if the other is not used.

    Args:
        several: whether any host has several workers, and whether there are several hosts.
    """
    if len(network) == 1 and sum(several) < 2:
        return [None, *network] if several[1] else [*network, None]
    if len(network) != 2:
        names = ", ".join(link.name for link in network) or "none"
        raise ValueError(
            f"network must have two levels for hosts {hosts}, one within hosts and one between "
            f"them, got {len(network)}: {names}"
        )
    return list(network)


def _parsed(level: str, text: str, *, may_be_unnamed: bool) -> Link:
    parts = _LEVEL.fullmatch(level)
    is_whole = parts is not None and None not in parts.groups()
    if parts is None or not (is_whole or (may_be_unnamed and parts[1] is None)):
        raise ValueError(
            f"every level of a network must have a name, a bandwidth and a latency, as in "
            f"{EXAMPLE!r}, got {level!r} in {text!r}"
        )
    name, bandwidth, latency = parts[1] or "network", parts[2], parts[3] or "0s"
    return Link(
        name,
        bits_a_second(bandwidth, f"the bandwidth of {name}"),
        seconds(latency, f"the latency of {name}"),
    )


@dataclass(frozen=True)
class Round:
    """The cost of one round.

    Attributes:
        host_bytes: bytes that a worker reads and writes in others' memory on its host.
        between_bytes: bytes that a worker sends to other hosts; it receives the same number.
        seconds: the round's duration if nothing else runs.
    """

    host_bytes: int
    between_bytes: int
    seconds: float


@dataclass(frozen=True)
class Cluster:
    """Hosts with the same number of workers each.

    Attributes:
        hosts: the number of hosts.
        workers: the number of workers per host.
        host: the speed of memory within a host; can be None if ``workers`` is 1.
        between: the link of a host to others, which its workers share; can be None if ``hosts`` is
            1.

    Raises:
        TypeError, ValueError: for a count below 1, or if a link is missing.
    """

    hosts: int
    workers: int
    host: Link | None
    between: Link | None

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_count("hosts", self.hosts, at_least=1)
        checked_count("workers of a host", self.workers, at_least=1)
        if self.workers > 1 and self.host is None:
            raise ValueError(f"{self} must have a link within a host, got none")
        if self.hosts > 1 and self.between is None:
            raise ValueError(f"{self} must have a link between hosts, got none")

    @classmethod
    def parse(cls, hosts: str, network: Sequence[Link]) -> Cluster:
        """The cluster for hosts times workers per host, as in ``"4x8"``, and a network's levels.

        Raises:
            ValueError: if ``hosts`` has another form, or a level is missing that is used.
        """
        count, workers = counts_of(hosts)
        return cls(count, workers, *levels_of(hosts, network, (workers > 1, count > 1)))

    def __str__(self) -> str:
        return f"{self.hosts}x{self.workers}"

    @property
    def size(self) -> int:
        """The number of workers."""
        return self.hosts * self.workers

    def round_of(
        self,
        parameters: int,
        dtype: DTypeLike,
        codec: Codec | None = None,
        *,
        updates: bool = False,
        direct: bool = False,
    ) -> Round:
        """The cost of a round of all workers; a codec applies between hosts.

        With l the latency between hosts and t the time in which a host's link transfers its sums
        for the other hosts, and again the time for the results:

            seconds = l + t + max(t, l + t / chunks)

        The first results are sent as soon as the first chunk of sums has arrived; the time of a
        compressed chunk is ignored. Two hosts send each other all sums of a plain mean instead of
        results, which takes l + 2 t.

        From 8 hosts on, the headers take several latencies, and a small model travels with them.

        Args:
            updates: whether an outer optimizer changes the mean.
            direct: whether every host sends all its values to all others, in one trip.
        """
        itemsize = np.dtype(dtype).itemsize
        within = self.host_round(parameters, dtype)
        if self.between is None or self.hosts == 1:
            return within
        piece = -(-parameters // self.size)
        message = piece * itemsize if codec is None else codec.encoded_bytes(piece)
        sent = (self.hosts if direct else 2) * (self.hosts - 1) * message
        # Workers share the link of their host.
        sums_s = 8 * self.workers * sent / 2 / self.between.bandwidth_bit_s
        latency_s = self.between.latency_s
        stages = latencies_of(self.hosts)
        nbytes = parameters * work_dtype(np.dtype(dtype)).itemsize
        if stages > 1 and codec is None and nbytes <= paired_bytes(self.hosts):
            sent = stages * nbytes + updates * parameters * itemsize
            seconds = (1 + updates) * stages * latency_s + 8 * sent / self.between.bandwidth_bit_s
            return Round(within.host_bytes, sent, within.seconds + seconds)
        swaps = direct or (self.hosts == 2 and codec is None and not updates)
        chunk_s = sums_s / chunk_count(message, self.hosts) if codec is None else 0.0
        seconds = latency_s + sums_s + (sums_s if swaps else max(sums_s, latency_s + chunk_s))
        if not swaps:
            # No result leaves before all headers have arrived.
            seconds = max(seconds, (stages + 1) * latency_s + sums_s)
        return Round(within.host_bytes, sent, within.seconds + seconds)

    def host_round(self, parameters: int, dtype: DTypeLike) -> Round:
        """The cost of a round within each host."""
        if self.host is None or self.workers == 1:
            return Round(0, 0, 0.0)
        itemsize = np.dtype(dtype).itemsize
        moved = 2 * (self.workers - 1) * -(-parameters // self.workers) * itemsize
        return Round(moved, 0, self.host.allreduce_s(8 * parameters * itemsize, self.workers))


def latencies_of(hosts: int) -> int:
    """How many the smallest collective takes."""
    return count_stages(hosts) if hosts >= PAIRED_HOSTS else 1


def counts_of(hosts: str) -> tuple[int, int]:
    """The number of hosts and of workers per host in a text such as ``"4x8"``."""
    parts = re.fullmatch(r"([1-9]\d*)x([1-9]\d*)", hosts.strip())
    if parts is None:
        raise ValueError(f"hosts must look like 4x8 (hosts, workers of each host), got {hosts!r}")
    count, workers = int(parts[1]), int(parts[2])
    checked_count("the number of workers", count * workers, at_least=1, at_most=MOST_RANKS)
    return count, workers
