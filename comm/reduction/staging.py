"""``Staging``: the shared blocks through which the ranks of a host reduce private memory."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ..communicator import Array
from ..memory import CannotMap, Collect, share
from ..topology import Topology

_LEAST_BYTES = 4096


class Staging:
    """A block for each rank of this host, which grows with the buffers.

    Attributes:
        blocks: their bytes; none until they are needed.
        failure: why the ranks have failed to share memory, after which it does not grow; or None.
        is_shared: False if every rank is alone on its host, and so needs only its own memory.
    """

    def __init__(self, collect: Collect, topology: Topology, rank: int) -> None:
        self._collect = collect
        self._topology = topology
        self._rank = rank
        self.blocks: Sequence[Array] = ()
        self.failure: str | None = None
        self.is_shared = topology.most_neighbours > 1

    @property
    def nbytes(self) -> int:
        return self.blocks[0].size if self.blocks else 0

    def grow(self, nbytes: int) -> None:
        """Replaces the blocks by ones of at least this size.

        If they are shared, it is collective, within a collective.
        """
        # A power of two, so that it grows only a few times.
        rounded = 1 << (max(nbytes, _LEAST_BYTES) - 1).bit_length()
        if not self.is_shared:
            self.blocks = [np.empty(rounded, np.uint8)]
            return
        try:
            self.blocks = share(self._collect, self._topology, self._rank, rounded).blocks
        except (CannotMap, MemoryError) as error:
            self.failure = str(error)
