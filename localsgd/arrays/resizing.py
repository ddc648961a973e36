"""Loads a training that was saved by another number of ranks.

Each saved file is read by one rank. The ranks then combine their values: they compute means, and
assemble arrays of which every rank had a part. State that belongs to one worker goes to the rank
with the same number; if more ranks load than have saved, the remaining ranks start again with the
first.

- Parameters and buffers get what a flush would give them, and other arrays of floats the mean of
  all saved ranks. Those with NaN or infinity are left out, with a warning.
- The anchor and the outer optimizer's state stay unchanged. Rounds in the background are applied.
- What compression has not sent yet gets the mean over hosts; on a single host it is dropped.
- The inner optimizer, a ``GradScaler``, dicts and other objects get the state of one saved rank.
  Workers that now average gradients of different scales skip one step, and continue with the
  smallest.
- The random generators of additional ranks draw numbers that no rank has drawn.
- Samples recorded since the last round, and SCAFFOLD's control variates, are reset.

Your own objects can define a rule with a method ``resized_state(saved)``; see ``SavedStates``.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from typing import Any, Protocol, runtime_checkable

import numpy as np

from localsgd.arrays.means import count_not_finite, flat_reals, flush_weights, weighted_mean
from localsgd.checks import caller_level
from localsgd.comm import Topology
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.errors import name_ranks

type PartsOf = Callable[[int], Sequence[slice]]


@runtime_checkable
class Resizing(Protocol):
    """An object with its own rule for another number of ranks."""

    def resized_state(self, saved: SavedStates) -> Any:
        """The state that this rank loads. Collective."""


def _no_weight(state: Any, path: tuple[Any, ...]) -> None:
    return None


@dataclass(frozen=True)
class SavedStates:
    """The states that all ranks have saved under one name.

    Attributes:
        comm: the ranks that load.
        before: the layout of the ranks that saved.
        read: returns the whole state of one saved rank.
        path: the keys and indices that lead to this part of the state.
        left_out: the saved ranks that no mean includes, and whose state no rank takes over.
        is_partial: whether the files of some ranks are lost. ``before`` then has only the others,
            with new numbers, and arrays of which every rank had a part cannot be assembled.
        weight_at: returns a saved rank's weight, given its whole state and a path.
    """

    comm: Communicator
    before: Topology
    read: Callable[[int], Any]
    path: tuple[Any, ...] = ()
    left_out: frozenset[int] = frozenset()
    is_partial: bool = False
    weight_at: Callable[[Any, tuple[Any, ...]], float | None] = _no_weight

    def at(self, *keys: Any) -> SavedStates:
        """The part of the states under these keys and indices."""
        return replace(self, path=(*self.path, *keys))

    def converted(self, convert: Callable[[Any], Any]) -> SavedStates:
        """The states of all saved ranks, after ``convert``."""
        return SavedStates(
            self.comm, self.before, lambda rank: convert(self.of(rank)), is_partial=self.is_partial
        )

    def finite(self, keys: Iterable[Any] | None = None) -> SavedStates:
        """Leaves out the ranks that have NaN or infinity here, unless all have. Collective.

        Args:
            keys: the entries to check; None means all.

        Warns:
            UserWarning: on rank 0, if ranks are left out.
        """
        if self.same_size:
            return self
        chosen = None if keys is None else list(keys)
        own = [
            rank
            for rank, state in self.mine()
            if not _is_finite(state if chosen is None else [state[key] for key in chosen])
        ]
        found = self.left_out.union(*self.comm.collect_ranks(own))
        if found == self.left_out or len(found) == self.before.size:
            return self
        if self.comm.rank == 0:
            warnings.warn(
                f"{'/'.join(map(str, self.path))} is loaded without the values of "
                f"{name_ranks(sorted(found))}, which contain NaN or infinity",
                stacklevel=caller_level(),
            )
        return replace(self, left_out=found)

    @property
    def same_size(self) -> bool:
        """Whether the number of ranks is unchanged; they may be on other hosts."""
        return self.comm.size == self.before.size and not self.is_partial

    @property
    def own_number(self) -> int:
        """The saved rank whose state this rank takes over."""
        number = self.comm.rank % self.before.size
        if number in self.left_out:
            return min(set(range(self.before.size)) - self.left_out)
        return number

    @property
    def own(self) -> Any:
        """The state of that rank."""
        return self.of(self.own_number)

    def of(self, rank: int) -> Any:
        """The state of one saved rank."""
        value = self.read(rank)
        for key in self.path:
            value = value[key]
        return value

    def mine(self) -> Iterator[tuple[int, Any]]:
        """The saved ranks that this rank reads, with their states; each is read by one rank."""
        for rank in range(self.comm.rank, self.before.size, self.comm.size):
            yield rank, self.of(rank)

    def weights(self) -> list[float]:
        """The weight of each saved rank in a flush; 0 for those that are left out. Collective."""
        own = [[rank, self.weight_at(self.read(rank), self.path)] for rank, _ in self.mine()]
        saved = dict(chain(*_collected(self.comm, own)))
        ranks = [rank for rank in range(self.before.size) if rank not in self.left_out]
        weights = dict(zip(ranks, flush_weights([saved[rank] for rank in ranks]), strict=True))
        return [weights.get(rank, 0.0) for rank in range(self.before.size)]

    def mean(self) -> Array:
        """The mean over all saved ranks; with the same size, this rank's own array. Collective.

        Parameters have the weights of a flush. If all workers were equal, the mean has the same
        bits. Arrays with NaN or infinity are left out, unless all have some.
        """
        own: Array = np.asanyarray(self.own)
        if self.same_size:
            return own
        weights = self.finite().weights()
        arrays = [np.asarray(value) for _, value in self.mine()]
        own_weights = [weights[rank] for rank, _ in self.mine()]
        mean = np.zeros_like(own, order="C")
        if any(own_weights):
            mean[...] = weighted_mean(arrays, own_weights)
        if mean.size:
            weight = float(sum(own_weights))
            self.comm.allreduce(flat_reals(mean), "mean", weight=weight, label="a resized state")
        # A mean of differences gives NaN for the infinities of a mask.
        np.copyto(mean, own, where=np.isnan(mean) & np.isinf(own))
        return mean

    def sum(self, count: int, parts_of: PartsOf, share_of: Callable[[int], float]) -> Array:
        """The sum of arrays of which every rank had parts, weighted by ``share_of``. Collective."""
        own = np.asarray(self.own)
        whole = np.zeros(count, own.dtype)
        for rank, part, values in self._parts(parts_of):
            whole[part] += own.dtype.type(share_of(rank)) * values
        if count:
            self.comm.allreduce(whole, "sum", label="a resized state")
        return whole

    def every(self) -> list[Array]:
        """The arrays of all saved ranks, on all ranks. Collective."""
        own, size = np.asarray(self.own), self.comm.size
        mine = [np.asarray(value).reshape(-1) for _, value in self.mine()]
        found = self.comm.gather(np.concatenate([own.reshape(-1)[:0], *mine]))
        return [
            found[rank % size][rank // size * own.size :][: own.size].reshape(own.shape)
            for rank in range(self.before.size)
        ]

    def total(self, value_of: Callable[[int, Any], int]) -> int:
        """The sum of a number over all saved ranks. Collective."""
        own = sum(value_of(rank, value) for rank, value in self.mine())
        return sum(_collected(self.comm, own))

    def whole(self, count: int, parts_of: PartsOf) -> Array:
        """Assembles an array of which every saved rank had parts; zero in the gaps. Collective.

        Args:
            count: the length of the array.
            parts_of: returns the parts of a rank, sorted, in the order in which it has saved them.
                The parts of different ranks must not overlap.
        """
        pieces = [(part, values) for _, part, values in self._parts(parts_of)]
        pieces.sort(key=lambda piece: (piece[0].start, piece[0].stop))
        empty = np.asarray(self.own)[:0]
        values = np.concatenate([empty, *(values for _, values in pieces)])
        return gathered([part for part, _ in pieces], values, count, self.comm)[0]

    def _parts(self, parts_of: PartsOf) -> Iterator[tuple[int, slice, Array]]:
        """The parts that this rank reads: the saved rank, the place in the whole, the values."""
        for rank, value in self.mine():
            end = 0
            for part in parts_of(rank):
                begin, end = end, end + part.stop - part.start
                yield rank, part, np.asarray(value)[begin:end]


def gathered(
    parts: Sequence[slice], values: Array, count: int, comm: Communicator
) -> tuple[Array, Sequence[slice]]:
    """Assembles an array of which every rank has parts, on all ranks. Collective.

    Args:
        parts: the parts of this rank, sorted. If parts of several ranks overlap, the values of the
            lowest rank are used.
        values: the values of these parts, one part after the other, shape ``(n,)``.
        count: the length of the array.

    Returns:
        The array, with zeros where no rank has values, and the parts that no rank has.
    """
    having = _collected(comm, [[part.start, part.stop] for part in parts])
    cuts = sorted({0, count, *(end for of_rank in having for part in of_rank for end in part)})
    places = [slice(start, stop) for start, stop in pairwise(cuts)]
    givers = [_first(place, having) for place in places]
    mine, begin = [], 0
    for part in parts:
        for place, giver in zip(places, givers, strict=True):
            if giver == comm.rank and part.start <= place.start and place.stop <= part.stop:
                here = begin + place.start - part.start
                mine.append(values[here : here + place.stop - place.start])
        begin += part.stop - part.start
    found = comm.gather(np.concatenate([values[:0], *mine]))
    whole = np.zeros(count, found[0].dtype)
    taken = [0] * comm.size
    for place, giver in zip(places, givers, strict=True):
        if giver is not None:
            length = place.stop - place.start
            whole[place] = found[giver][taken[giver] : taken[giver] + length]
            taken[giver] += length
    return whole, [place for place, giver in zip(places, givers, strict=True) if giver is None]


def _is_finite(state: Any) -> bool:
    if isinstance(state, Mapping):
        state = list(state.values())
    if isinstance(state, list | tuple):
        return all(map(_is_finite, state))
    return not count_not_finite(state)


def _collected(comm: Communicator, value: Any) -> list[Any]:
    """The values of the ranks with the same part of the model as this rank."""
    found = comm.collect_ranks(value)
    return [found[comm.ranks_of(worker)[comm.part]] for worker in range(comm.size)]


def _first(place: slice, having: Sequence[Sequence[Sequence[int]]]) -> int | None:
    for rank, parts in enumerate(having):
        if any(start <= place.start and place.stop <= stop for start, stop in parts):
            return rank
    return None
