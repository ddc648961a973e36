"""Decides which parts of a kept array each rank stores, if no rank needs the whole array.

These are the parts with which a rank works in a reduction: it owns a shard, and reduces some parts
for its host, including the shard.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from localsgd.arrays.resizing import SavedStates
from localsgd.comm import Topology
from localsgd.comm.communicator import Array


class Rank(Protocol):
    """An object that knows which parts of a buffer a rank has, such as a communicator."""

    def shard(self, count: int) -> slice: ...

    def held(self, count: int) -> Sequence[slice]: ...


@dataclass(frozen=True)
class RankOf:
    """A rank of a current or former group."""

    layout: Topology
    number: int

    def shard(self, count: int) -> slice:
        return self.layout.shard(count, self.number)

    def held(self, count: int) -> Sequence[slice]:
        return self.layout.held(count, self.number)


type PartsOf = Callable[[Rank, int], Sequence[slice]]


def _shard(rank: Rank, count: int) -> Sequence[slice]:
    return [rank.shard(count)]


def _held(rank: Rank, count: int) -> Sequence[slice]:
    return rank.held(count)


@dataclass(frozen=True)
class Place:
    """Which parts of an array a rank stores, sorted, one after the other.

    Attributes:
        parts: returns the parts that a rank stores, for an array of some length.
        counting: returns those parts whose values are this rank's; the others are zero.
        on_host: whether each host has its own array.
    """

    parts: PartsOf
    counting: PartsOf
    on_host: bool = False

    def size(self, rank: Rank, count: int) -> int:
        """How many elements of an array a rank stores."""
        return sum(part.stop - part.start for part in self.parts(rank, count))

    def of(self, whole: Array, rank: Rank, out: Array | None = None) -> Array:
        """The parts of a whole array that a rank stores; without ``out``, it may be a view."""
        if self.counting is not self.parts:
            given, whole = whole, np.zeros_like(whole)
            for part in self.counting(rank, whole.size):
                whole[part] = given[part]
        stored = [whole[part] for part in self.parts(rank, whole.size)]
        return stored[0] if len(stored) == 1 and out is None else np.concatenate(stored, out=out)

    def known(
        self, count: int, stored: Sequence[tuple[Rank, Array]], empty: Array
    ) -> tuple[list[slice], Array]:
        """The parts whose values some ranks know, sorted, and the values.

        Args:
            count: the length of the array.
            stored: these ranks, and what they store.
            empty: an array of length 0 with the same dtype.
        """
        found = []
        for rank, values in stored:
            begin = 0
            for part in self.parts(rank, count):
                for own in self.counting(rank, count):
                    if part.start <= own.start and own.stop <= part.stop:
                        here = begin + own.start - part.start
                        found.append((own, values[here : here + own.stop - own.start]))
                begin += part.stop - part.start
        found.sort(key=lambda entry: (entry[0].start, entry[0].stop))
        return [part for part, _ in found], np.concatenate(
            [empty, *(values for _, values in found)]
        )

    def resized(self, saved: SavedStates) -> Array:
        """The parts for this rank, from an array that another group has saved. Collective.

        If each host had its own array, all hosts start with their mean, weighted by the number of
        workers.
        """
        layout = saved.before
        # These ranks together have the whole array.
        enough = range(layout.size) if self.parts is _shard else layout.hosts[0]
        count = saved.total(lambda rank, values: len(values) if rank in enough else 0)

        def parts_of(rank: int) -> Sequence[slice]:
            return self.parts(RankOf(layout, rank), count)

        def share_of(rank: int) -> float:
            return len(layout.neighbours(rank)) / layout.size if self.on_host else 1.0

        if self.on_host or self.counting is not self.parts:
            whole = saved.sum(count, parts_of, share_of)
        else:
            whole = saved.whole(count, lambda rank: parts_of(rank) if rank in enough else [])
        return self.of(whole, saved.comm).copy()


# A rank has only its shard, 1/n of the array, such as the momentum of an outer optimizer.
SHARD = Place(_shard, _shard)
# All hosts have the same array, such as the last parameters that compressed rounds agreed on.
SAME_ON_HOSTS = Place(_held, _held)
# Each host has its own array, such as the changes that it has not sent yet.
OF_HOST = Place(_held, _held, on_host=True)
# A rank has its shard, and zeros elsewhere.
OF_OWNER = Place(_held, _shard)
