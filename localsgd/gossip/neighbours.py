"""The messages between one worker and its neighbors in a round of gossip.

Every rank knows from graph, size and round with which ranks it exchanges messages. It starts all of
them before it waits for one, so ranks cannot block each other. First, neighbors compare what they
are about to do. A worker that cannot mix with some of them still sends its values to the others,
who do not know about the problem. Buffers are sent in windows, so that received values need little
memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from hashlib import blake2b

import numpy as np

from localsgd.comm import MismatchError, NotFiniteError
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.errors import name_ranks
from localsgd.gossip.graphs import Matrix

# Elements of a window on one host, where windows fit the cache. Between hosts each takes a latency,
# so windows are as large as what is in transit in other rounds.
WINDOW, _BYTES_BETWEEN_HOSTS = 1 << 18, 32 << 20

# The values of a window from every neighbor and this rank, in the order of ranks.
type Parts = Mapping[int, Array]


class Neighbours:
    """The neighbors of one worker, and their weights."""

    def __init__(self, comm: Communicator, weights: Matrix) -> None:
        self._comm, rank = comm, comm.rank
        row, column = weights[rank], weights[:, rank]
        self.weights = {peer: float(row[peer]) for peer in np.flatnonzero(row).tolist()}
        self._sources = [peer for peer in self.weights if peer != rank]
        self._dests = [peer for peer in np.flatnonzero(column).tolist() if peer != rank]
        self._all = sorted({*self._sources, rank})
        # Equal on all ranks, however many neighbors each has.
        self._most_sources = max(1, int(np.count_nonzero(weights, axis=1).max()) - 1)

    def compare(self, words: str, step: int, *, finite: bool) -> ValueError | None:
        """The error to raise after this round, if a neighbor is about to do something else.

        Both workers of such a pair notice it. They send each other nothing from then on, and use
        their own values in place of the other's.

        Args:
            finite: whether this rank's parameters are finite; otherwise no worker mixes with it.
        """
        key = int.from_bytes(blake2b(words.encode(), digest_size=7).digest(), "big")
        peers = sorted({*self._sources, *self._dests})
        header = np.array([step if finite else -step, key], np.int64)
        found = {peer: np.empty_like(header) for peer in peers}
        self._comm.exchange(dict.fromkeys(peers, header), found)
        differs = {peer: not np.array_equal(found[peer], header) for peer in peers}
        others = [peer for peer in peers if differs[peer] or not finite]
        self._sources = [peer for peer in self._sources if peer not in others]
        self._dests = [peer for peer in self._dests if peer not in others]
        not_finite = {peer for peer in peers if found[peer][0] < 0}
        if not finite:
            not_finite.add(self._comm.rank)
        if not_finite:
            return NotFiniteError(
                f"parameters must be finite after step {step}, got NaN or infinity on "
                f"{name_ranks(sorted(not_finite))}",
                [(int(rank in not_finite), 0) for rank in range(self._comm.size)],
            )
        if not others:
            return None
        mine, theirs = f"on rank {self._comm.rank}", f"on rank {others[0]}"
        if found[others[0]][0] != step:
            return MismatchError(
                f"neighbors must be at the same step, got {step} {mine} and "
                f"{found[others[0]][0]} {theirs}"
            )
        return MismatchError(
            f"neighbors must average the same, got {words} {mine} and something else {theirs}"
        )

    def gather(self, values: Array) -> dict[int, Array]:
        """A small array from every source and this rank, in the order of ranks."""
        places = {peer: np.empty_like(values) for peer in self._sources}
        self._comm.exchange(dict.fromkeys(self._dests, values), places)
        return {peer: places.get(peer, values) for peer in self._all}

    def windows(self, *buffers: Array) -> Iterator[tuple[slice, list[Parts]]]:
        """The windows of buffers of equal length, with the values of all sources and this rank.

        The caller may change a window as soon as it has these values.
        """
        length = WINDOW
        if len(self._comm.topology.hosts) > 1:
            nbytes = buffers[0].itemsize * self._most_sources
            length = max(WINDOW, _BYTES_BETWEEN_HOSTS // nbytes)
        for start in range(0, buffers[0].size, length):
            place = slice(start, min(start + length, buffers[0].size))
            yield place, [self.gather(buffer[place]) for buffer in buffers]


def weighted_mean(parts: Parts, weights: Mapping[int, float]) -> Array:
    """``Σ w_j x_j`` for weights that sum to 1: the shifted mean, in the order of ranks.

    Like the mean of a group, it does not change the bits of identical values. With equal weights,
    it has the same bits as that mean.
    """
    ranks = [rank for rank in parts if weights.get(rank)]
    first, count = parts[ranks[0]], len(ranks)
    wide = first.astype(work_dtype(first.dtype), copy=False)
    equal = len({weights[rank] for rank in ranks}) == 1
    shift = np.zeros_like(wide)
    for rank in ranks[1:]:
        difference = wide - parts[rank]
        shift += difference if equal else difference * wide.dtype.type(weights[rank])
    if equal:
        shift /= wide.dtype.type(count)
    result: Array = (wide - shift).astype(first.dtype, copy=False)
    return result


def weighted_sum(parts: Parts, weights: Mapping[int, float]) -> Array:
    """``Σ w_j x_j``, in the order of ranks."""
    ranks = [rank for rank in parts if weights.get(rank)]
    total = np.zeros_like(parts[ranks[0]], work_dtype(parts[ranks[0]].dtype))
    for rank in ranks:
        total += parts[rank] * total.dtype.type(weights[rank])
    return total
