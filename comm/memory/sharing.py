"""Memory that the ranks of a host share: how they create and map it, and find buffers in it.

A region is the result of one call of ``allocate``. A group and the groups split from it find
buffers in the same table by their address. A region is removed when this rank's last array on it is
gone.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple
from weakref import ReferenceType, finalize, ref

import numpy as np

from ..communicator import Array, Json
from ..dtypes import address_of
from ..errors import MismatchError, name_ranks
from ..topology import Topology
from .available import require_memory
from .memfd import Bytes, create_block, open_block

# The blocks of different ranks begin at different positions in a page. Otherwise, the same element
# of all ranks would use the same few cache lines, and a pass over more ranks than these would miss
# the cache: at 16 ranks it took half as long again.
_STEP_BYTES, _STEPS = 256, 16
# A cache line. Other libraries need this alignment to read arrays without a copy.
_LINE_BYTES = 64
# Advice for ranks of one machine that cannot map each other's memory.
ONE_CONTAINER = (
    "run the ranks of each machine in one container; rootless Apptainer does that with "
    "`apptainer exec --sharens`"
)

# Gives every rank's JSON value to all ranks.
type Collect = Callable[[Json], list[Json]]


class Place(NamedTuple):
    """Where others find the memory of a rank.

    Attributes:
        pid, fd: the address of its block.
        nth: determines where in the block it begins.
    """

    pid: int
    fd: int
    nth: int


class Shared(NamedTuple):
    """One rank's view of the blocks on its host.

    Attributes:
        own: this rank's memory.
        others: that of the other ranks, by rank.
        pids: the process numbers of all ranks of this host, by rank, in order.
        place: where others can find this rank's memory later; None if they cannot.
    """

    own: Bytes
    others: Mapping[int, Bytes]
    pids: Mapping[int, int]
    place: Place | None

    @property
    def blocks(self) -> list[Bytes]:
        """The memory of all ranks of this host, in order."""
        return [self.others.get(rank, self.own) for rank in self.pids]


class CannotMap(MismatchError):
    """Ranks that seem to be on the same host cannot map each other's memory."""


def share(
    collect: Collect,
    topology: Topology,
    rank: int,
    nbytes: int,
    *,
    later: bool = False,
    copy_on_fork: bool = False,
) -> Shared:
    """Creates a zeroed block of ``nbytes`` on every rank of the group. Collective.

    Args:
        later: whether others can map the block later (``share_again``), even if none does now.
        copy_on_fork: as in ``create_block``.

    Raises:
        MemoryError: on every rank, if a host has too little memory.
        CannotMap: on every rank, if one cannot create its block or map another one.
    """
    ranks = topology.neighbours(rank)
    lacking = problem = ""
    place, own = Place(os.getpid(), -1, ranks.index(rank)), np.zeros(0, np.uint8)
    try:
        require_memory(nbytes * len(ranks))
        if topology.most_neighbours == 1 and not later:
            own = np.zeros(nbytes + _LINE_BYTES, np.uint8)
            own = own[-own.ctypes.data % _LINE_BYTES :][:nbytes]
        else:
            own, (_, fd), close = create_block(
                nbytes + _STEP_BYTES * _STEPS, stays_open=later, copy_on_fork=copy_on_fork
            )
            place = place._replace(fd=fd)
            own = _within(own, place.nth, nbytes)
    except MemoryError as error:
        lacking = str(error)
    except OSError as error:
        problem = f"cannot create a block of {nbytes:,} bytes: {error}"
    others, pids = _map_others(collect, topology, rank, nbytes, place, problem, lacking)
    if topology.most_neighbours > 1 and not later:
        # All other ranks have mapped it by now, and the number of open files is limited.
        close()
    return Shared(own, others, pids, place if later else None)


def share_again(
    collect: Collect, topology: Topology, rank: int, nbytes: int, place: Place | None
) -> Mapping[int, Bytes]:
    """The blocks of this host's other ranks, created earlier by ``share``. Collective.

    Raises:
        CannotMap: on every rank, if one has no block, or cannot map another one.
    """
    problem = "" if place is not None else "its memory is private"
    return _map_others(collect, topology, rank, nbytes, place or Place(0, 0, 0), problem)[0]


def _map_others(
    collect: Collect,
    topology: Topology,
    rank: int,
    nbytes: int,
    place: Place,
    problem: str,
    lacking: str = "",
) -> tuple[Mapping[int, Bytes], Mapping[int, int]]:
    """Maps the blocks of this host's other ranks; returns them and all process numbers.

    Args:
        place, nbytes: of this rank's own memory.
        problem, lacking: why it has none: CannotMap or MemoryError is raised on every rank.
    """
    # Text of a fixed length, so that all messages have the same size.
    answers = collect([lacking, problem, *(f"{number:010d}" for number in place)])
    _raise_if_any(MemoryError, [answer[0] for answer in answers])
    _raise_if_any(CannotMap, [answer[1] for answer in answers])
    places = {r: Place(*map(int, answers[r][2:])) for r in topology.neighbours(rank)}
    others: dict[int, Bytes] = {}
    if topology.most_neighbours > 1:
        try:
            for neighbour, (pid, fd, nth) in places.items():
                if neighbour != rank:
                    block = open_block((pid, fd), nbytes + _STEP_BYTES * _STEPS)
                    others[neighbour] = _within(block, nth, nbytes)
        except OSError as error:
            problem = f"cannot map the memory of rank {neighbour}: {error}"
            # As between the user namespaces of rootless containers.
            if isinstance(error, PermissionError):
                problem += f". If each rank has its own container, {ONE_CONTAINER}"
        _raise_if_any(CannotMap, collect(problem))
    return others, {r: place.pid for r, place in places.items()}


def _within(block: Bytes, nth: int, nbytes: int) -> Bytes:
    """The part of its block that the memory of a host's ``nth`` rank uses."""
    begin = _STEP_BYTES * (nth % _STEPS)
    return block[begin : begin + nbytes]


def _raise_if_any(kind: type[Exception], problems: Sequence[str]) -> None:
    failed = [rank for rank, problem in enumerate(problems) if problem]
    if failed:
        raise kind(f"{name_ranks(failed)}: {problems[failed[0]]}")


@dataclass(frozen=True)
class Region:
    """A block of memory on every rank of a host, all of the same size.

    Attributes:
        number: identifies the allocation; equal on all its ranks.
        begin: the address of this rank's block.
        nbytes: its size.
        others: the blocks of this host's other ranks, by their rank in the world.
        ranks: all ranks that have a block, by their rank in the world.
        place: where others find this rank's block; None if they cannot.
    """

    number: int
    begin: int
    nbytes: int
    others: Mapping[int, Bytes]
    ranks: frozenset[int]
    place: Place | None = None

    def offset_of(self, buffer: Array) -> int:
        """The position of a buffer in the region, in bytes."""
        return address_of(buffer) - self.begin

    def views(self, buffer: Array, ranks: Sequence[int]) -> list[Array]:
        """The memory of the given ranks at the position of ``buffer``, as arrays of the same dtype.

        This rank's own array is ``buffer`` itself.
        """
        start = self.offset_of(buffer)
        place = slice(start, start + buffer.nbytes)
        return [
            self.others[rank][place].view(buffer.dtype) if rank in self.others else buffer
            for rank in ranks
        ]


class Regions:
    """The regions of this rank.

    Attributes:
        renewals: how often the ranks that share a region have changed.
    """

    def __init__(self) -> None:
        self.renewals = 0
        # A region is removed whenever Python frees its array, even while this table is searched.
        self._by_begin: dict[int, Region] = {}
        # The sorted addresses, perhaps with some of removed regions; empty after a change.
        self._begins: list[int] = []

    def add(
        self,
        own: Bytes,
        number: int,
        others: Mapping[int, Bytes],
        ranks: frozenset[int],
        place: Place | None = None,
    ) -> None:
        """Adds a block, which stays as long as this rank has an array on it."""
        begin = address_of(own)
        self._by_begin[begin] = Region(number, begin, own.nbytes, others, ranks, place)
        self._begins = []
        # In numpy, every view refers to the array that owns the memory, never to another view.
        root = own.base if isinstance(own.base, np.ndarray) else own
        finalize(root, _forget, ref(self), begin)

    def renew(
        self, region: Region, number: int, others: Mapping[int, Bytes], ranks: frozenset[int]
    ) -> None:
        """Updates which ranks share a region."""
        renewed = replace(region, number=number, others=others, ranks=ranks)
        self._by_begin[region.begin] = renewed
        self.renewals += 1

    def forget(self, begin: int) -> None:
        """Removes the block that begins at this address."""
        self._by_begin.pop(begin, None)

    def holding(self, buffer: Array) -> Region | None:
        """The region that contains ``buffer``, or None."""
        if not self._by_begin:
            return None
        begin = address_of(buffer)
        self._begins = self._begins or sorted(self._by_begin)
        index = bisect_right(self._begins, begin) - 1
        region = self._by_begin.get(self._begins[index]) if index >= 0 else None
        if region is None or begin + buffer.nbytes > region.begin + region.nbytes:
            return None
        return region

    def find(self, buffer: Array, ranks: frozenset[int]) -> Region | None:
        """The region that contains ``buffer``, if all these ranks have a block; otherwise None.

        All ranks of a group must pass all its ranks, also those of other hosts, so that all of them
        find the region or none does.
        """
        region = self.holding(buffer)
        return region if region is not None and ranks <= region.ranks else None


def _forget(regions: ReferenceType[Regions], begin: int) -> None:
    """Uses a weak reference, so that the memory of workers that are threads can be freed."""
    table = regions()
    if table is not None:
        table.forget(begin)
