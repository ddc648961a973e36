"""``Staging``: the shared blocks through which the ranks of a host reduce private memory."""

from __future__ import annotations

from collections.abc import Sequence

from ..contract import Array
from ..memory import CannotMap, Collect, share
from ..topology import Topology

_LEAST_BYTES = 4096


class Staging:
    """A block for each rank of this host, which grows with the buffers.

    Attributes:
        blocks: their bytes; none until they are needed.
        failure: why the ranks have failed to share memory, after which it does not grow; or None.
    """

    def __init__(self, collect: Collect, topology: Topology, rank: int) -> None:
        self._collect = collect
        self._topology = topology
        self._rank = rank
        self.blocks: Sequence[Array] = ()
        self.failure: str | None = None

    @property
    def nbytes(self) -> int:
        return self.blocks[0].size if self.blocks else 0

    def grow(self, nbytes: int) -> None:
        """Replaces the blocks by ones of at least this size. Collective, within a collective."""
        try:
            # A power of two, so that it grows only a few times.
            rounded = 1 << (max(nbytes, _LEAST_BYTES) - 1).bit_length()
            self.blocks = share(self._collect, self._topology, self._rank, rounded).blocks
        except (CannotMap, MemoryError) as error:
            self.failure = str(error)
