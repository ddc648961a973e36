"""``Lot``: the samples that a site has been dealt, as batches."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from zlib import crc32

import numpy as np

from localsgd.comm.communicator import Array
from localsgd.data.streams import stream
from localsgd.sites.ledger import Ranges, length, take

# The ``shuffle`` of a run whose order is computed; no checksum is as large.
COMPUTED = 1 << 32
# Up to here an order is stored, with 8 bytes per sample for each of three epochs.
_MOST_STORED = 1 << 21
# 2⁶⁴ divided by the golden ratio.
_ODD = np.uint64(0x9E3779B97F4A7C15)


@dataclass(frozen=True)
class Data:
    """The arguments of ``SharedDiLoCo.batches``; ``total`` counts the samples of all epochs."""

    samples: int
    batch_size: int
    total: int
    seed: int
    shuffle: bool
    accumulate: int
    extend: bool = False

    @property
    def order(self) -> int | None:
        """Identifies how a new run shuffles these samples."""
        if not self.shuffle:
            return None
        return COMPUTED if self.samples > _MOST_STORED else stored_order()

    def indices(self, ranges: Ranges, order: int | None) -> Array:
        """The samples at these positions of a run with this ``order``."""
        positions = np.concatenate([np.arange(start, stop) for start, stop in ranges])
        epochs, found = np.divmod(positions, self.samples)
        for epoch in np.unique(epochs).tolist() if self.shuffle else ():
            places = found[epochs == epoch]
            if order == COMPUTED:
                found[epochs == epoch] = _computed(self.seed, epoch, self.samples, places)
            else:
                found[epochs == epoch] = _stored(self.seed, epoch, self.samples)[places]
        return np.asarray(found)


def stored_order() -> int:
    """A number that differs if another version of numpy shuffles differently."""
    return crc32(_stored(0, 0, 1000).astype("<i8").data)


@lru_cache(maxsize=3)
def _stored(seed: int, epoch: int, samples: int) -> Array:
    return stream((seed,), "order", epoch).permutation(samples)


def _computed(seed: int, epoch: int, samples: int, places: Array) -> Array:
    """Some values of a permutation, in constant memory.

    A Feistel network permutes the numbers below a power of 4. It is applied again to results that
    are too large (Black and Rogaway, Ciphers with Arbitrary Finite Domains, 2002).
    """
    half = ((samples - 1).bit_length() + 1) // 2
    keys = np.frombuffer(blake2b(f"{seed} {epoch}".encode(), digest_size=48).digest(), "<u8")
    found, are_open = places.astype(np.uint64), np.ones(len(places), bool)
    while are_open.any():
        left, right = np.divmod(found[are_open], 1 << half)
        for key in keys:
            mixed = (right ^ key) * _ODD
            left, right = right, left ^ (((mixed ^ (mixed >> 32)) * _ODD) >> (64 - half))
        found[are_open] = (left << half) | right
        are_open = found >= samples
    return found.astype(np.int64)


class Lot:
    """The steps that a site has data for; equal on all its ranks.

    Iterating gives this rank's batches, from the first step that is not finished, and ends instead
    of waiting. So a loader may read ahead, and may be dropped at any time.

    Attributes:
        steps: the positions of each step.
        read: how many of them the last iterator has begun to give.
    """

    def __init__(self, data: Data, rank: int, ranks: int, order: int | None) -> None:
        self._data, self._rank, self._ranks, self._order = data, rank, ranks, order
        self.unit = data.batch_size * data.accumulate * ranks
        self.steps: deque[Ranges] = deque()
        self.read = 0

    def add(self, ranges: Ranges) -> None:
        """Appends a deal. Its last two steps share a remainder, so that no batch is tiny."""
        ranges, rest = [list(part) for part in ranges], length(ranges)
        while rest:
            size = -(-rest // 2) if self.unit < rest < 2 * self.unit else min(rest, self.unit)
            self.steps.append(take(ranges, size))
            rest -= size

    def finish_step(self) -> int:
        """Removes the first step; returns its number of samples."""
        self.read -= 1
        return length(self.steps.popleft())

    def __iter__(self) -> Iterator[Array]:
        self.read, count = 0, self._data.accumulate
        while self.read < len(self.steps):
            indices = self._data.indices(self.steps[self.read], self._order)
            self.read += 1
            # A step with fewer samples than batches must repeat some.
            indices = np.resize(indices, max(indices.size, count * self._ranks))
            yield from np.array_split(indices[self._rank :: self._ranks], count)
