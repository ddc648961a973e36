"""``Lot``: the samples that a site has been dealt, as batches."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from zlib import crc32

import numpy as np

from localsgd.comm.contract import Array
from localsgd.data.streams import stream
from localsgd.sites.ledger import Ranges, length, take


@dataclass(frozen=True)
class Data:
    """The arguments of ``SharedDiLoCo.batches``."""

    samples: int
    batch_size: int
    epochs: int
    seed: int
    shuffle: bool
    accumulate: int

    @property
    def order(self) -> int | None:
        """A number that differs if another version of numpy shuffles differently."""
        return crc32(_order(0, 0, 1000).astype("<i8").data) if self.shuffle else None

    def indices(self, ranges: Ranges) -> Array:
        """The samples at these positions of the run."""
        positions = np.concatenate([np.arange(start, stop) for start, stop in ranges])
        epochs, found = np.divmod(positions, self.samples)
        for epoch in np.unique(epochs).tolist() if self.shuffle else ():
            found[epochs == epoch] = _order(self.seed, epoch, self.samples)[found[epochs == epoch]]
        return np.asarray(found)


@lru_cache(maxsize=3)
def _order(seed: int, epoch: int, samples: int) -> Array:
    return stream((seed,), "order", epoch).permutation(samples)


class Lot:
    """The steps that a site has data for; equal on all its ranks.

    Iterating gives this rank's batches, from the first step that is not finished, and ends instead
    of waiting. So a loader may read ahead, and may be dropped at any time.

    Attributes:
        steps: the positions of each step.
        read: how many of them the last iterator has begun to give.
    """

    def __init__(self, data: Data, rank: int, ranks: int) -> None:
        self._data, self._rank, self._ranks = data, rank, ranks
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
            indices = self._data.indices(self.steps[self.read])
            self.read += 1
            # A step with fewer samples than batches must repeat some.
            indices = np.resize(indices, max(indices.size, count * self._ranks))
            yield from np.array_split(indices[self._rank :: self._ranks], count)
