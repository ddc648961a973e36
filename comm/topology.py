"""Which ranks share a host, which also decides the order of summation.

Hosts are ordered by their lowest rank, and the ranks of a host are sorted, so that groups with the
same topology compute the same bits wherever their ranks run.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from .dtypes import require_integer

# Far more than any job has; a mistyped number is refused before it fills the memory.
MOST_RANKS = 1_000_000

# From this number of hosts on, reductions take their values in pairs (``reduction/pairs.py``).
PAIRED_HOSTS = 8

type HostsLike = str | Sequence[int] | Sequence[Sequence[int]]


@dataclass(frozen=True)
class Topology:
    """The ranks of each host.

    Attributes:
        hosts: for each host, its ranks in order; hosts are ordered by their lowest rank.
    """

    hosts: tuple[tuple[int, ...], ...]

    @classmethod
    def of(cls, hosts: Iterable[Sequence[int]]) -> Topology:
        """Makes a topology from the ranks of each host, in any order."""
        ordered = sorted(tuple(sorted(map(operator.index, ranks))) for ranks in hosts if len(ranks))
        topology = cls(tuple(ordered))
        if sorted(rank for ranks in ordered for rank in ranks) != list(range(topology.size)):
            raise ValueError(
                "hosts must hold every rank from 0 exactly once, "
                f"got {[list(ranks) for ranks in ordered]}"
            )
        return topology

    @classmethod
    def parse(cls, hosts: HostsLike, size: int) -> Topology:
        """Reads the topology of a group of ``size`` ranks from a ``hosts`` argument.

        ``"2+1"`` or ``[2, 1]`` is the number of consecutive ranks per host; ``"0,2/1,3"`` or
        ``[[0, 2], [1, 3]]`` lists the ranks of each host.
        """
        if isinstance(hosts, str):
            return _parsed(hosts, size)
        return cls._parse(hosts, size)

    @classmethod
    def _parse(cls, hosts: HostsLike, size: int) -> Topology:
        try:
            listed = _read(hosts)
        except (ValueError, TypeError):
            raise ValueError(
                f"hosts must look like '2+1' (ranks per host) or '0,2/1,3' (their ranks), "
                f"got {hosts!r}"
            ) from None
        # Before any range is expanded.
        count = sum(
            ranks.stop - ranks.start if isinstance(ranks, range) else len(ranks) for ranks in listed
        )
        if count != size:
            raise ValueError(f"hosts must hold {size} ranks, got {hosts!r} with {count}")
        return cls.of(listed)

    @cached_property
    def size(self) -> int:
        return sum(len(ranks) for ranks in self.hosts)

    @cached_property
    def most_neighbours(self) -> int:
        """The number of ranks on the largest host."""
        return max(len(ranks) for ranks in self.hosts)

    @cached_property
    def is_paired(self) -> bool:
        return len(self.hosts) >= PAIRED_HOSTS

    @cached_property
    def host_of(self) -> Mapping[int, int]:
        """For each rank, the index of its host."""
        return {rank: host for host, ranks in enumerate(self.hosts) for rank in ranks}

    def neighbours(self, rank: int) -> tuple[int, ...]:
        """The ranks on the same host as ``rank``, including ``rank``."""
        return self.hosts[self.host_of[rank]]

    def shard(self, count: int, rank: int) -> slice:
        """The part of a buffer of ``count`` elements that a rank owns.

        Hosts own equal parts, which are divided equally among their ranks.
        """
        home = self.host_of[rank]
        part = piece(slice(0, count), home, len(self.hosts))
        ranks = self.hosts[home]
        return piece(part, ranks.index(rank), len(ranks))

    def held(self, count: int, rank: int) -> list[slice]:
        """The parts of a buffer of ``count`` elements that a rank reduces, one for each host."""
        ranks = self.neighbours(rank)
        parts = (piece(slice(0, count), host, len(self.hosts)) for host in range(len(self.hosts)))
        return [piece(part, ranks.index(rank), len(ranks)) for part in parts]

    def by_rank[T](self, of_hosts: Iterable[Sequence[T]]) -> list[T]:
        """The values of all ranks, in rank order, from those of each host's ranks."""
        found: dict[int, T] = {}
        for ranks, values in zip(self.hosts, of_hosts, strict=True):
            found.update(zip(ranks, values, strict=True))
        return [found[rank] for rank in range(self.size)]

    def restrict(self, ranks: Sequence[int]) -> Topology:
        """The topology of a group of only these ranks, renumbered in the given order."""
        number = {rank: index for index, rank in enumerate(ranks)}
        return Topology.of([[number[r] for r in host if r in number] for host in self.hosts])

    def __str__(self) -> str:
        flat = [rank for ranks in self.hosts for rank in ranks]
        if flat == list(range(self.size)):
            return "+".join(str(len(ranks)) for ranks in self.hosts)
        return "/".join(",".join(str(rank) for rank in ranks) for ranks in self.hosts)


@lru_cache(maxsize=16)
def _parsed(hosts: str, size: int) -> Topology:
    """Kept, since a thousand workers may be threads of one process."""
    return Topology._parse(hosts, size)


def piece(part: slice, index: int, pieces: int) -> slice:
    """The ``index``-th of ``pieces`` nearly equal pieces of a part of a buffer."""
    length = part.stop - part.start
    begin = part.start + length * index // pieces
    return slice(begin, part.start + length * (index + 1) // pieces)


def position_in(parts: Sequence[slice], elements: slice) -> slice:
    """Where elements of a buffer are in an array that has only these parts, one after the other.

    The parts are sorted, and one of them has all the elements.
    """
    before = sum(max(0, min(part.stop, elements.start) - part.start) for part in parts)
    return slice(before, before + elements.stop - elements.start)


class Atom(NamedTuple):
    """Consecutive elements of a buffer with one owner, and one holder on each host.

    Attributes:
        start, stop: the range of elements in the buffer.
        home: the host of the owner.
        holders: for each host, the rank that reduces and writes the elements there; on the owner's
            host, the owner.
    """

    start: int
    stop: int
    home: int
    holders: tuple[int, ...]

    @property
    def owner(self) -> int:
        return self.holders[self.home]

    def chunk(self, index: int, chunks: int) -> slice:
        """The ``index``-th of ``chunks`` nearly equal pieces."""
        return piece(slice(self.start, self.stop), index, chunks)


@lru_cache(maxsize=256)
def atoms(count: int, topology: Topology) -> tuple[Atom, ...]:
    """The atoms of a buffer of ``count`` elements, in order, without empty ones.

    They are the common refinement of the shards and of the parts that ranks hold. If all hosts have
    the same number of ranks, there is one atom per shard; otherwise a few more.
    """
    found = []
    for home in range(len(topology.hosts)):
        part = piece(slice(0, count), home, len(topology.hosts))
        begins = [
            {piece(part, i, len(ranks)).start: rank for i, rank in enumerate(ranks)}
            for ranks in topology.hosts
        ]
        for start, stop in pairwise(sorted({part.stop}.union(*begins))):
            holders = (own[max(begin for begin in own if begin <= start)] for own in begins)
            found.append(Atom(start, stop, home, tuple(holders)))
    return tuple(found)


def _read(hosts: HostsLike) -> Sequence[Sequence[int]]:
    if isinstance(hosts, str):
        if "/" in hosts or "," in hosts:
            return [[int(rank) for rank in host.split(",")] for host in hosts.split("/")]
        return _consecutive([int(count) for count in hosts.split("+")])
    entries: list[Any] = list(hosts)
    if any(isinstance(entry, Iterable) for entry in entries):
        return [[require_integer("a rank", rank) for rank in entry] for entry in entries]
    return _consecutive([require_integer("a count", entry) for entry in entries])


def _consecutive(counts: Sequence[int]) -> list[range]:
    if min(counts, default=0) < 1:
        raise ValueError(counts)
    return [range(*ends) for ends in pairwise(accumulate(counts, initial=0))]
