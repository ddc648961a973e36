"""The tree along which values travel to rank 0 and back, so that each rank has few peers.

Write the ranks in some base. A rank's parent is that rank with its last nonzero digit set to zero.
In base 4, rank 0 has the children 1, 2, 3, 4, 8, 12, 16 and so on, and rank 4 has 5, 6 and 7. The
descendants of a rank follow it without a gap, so most messages stay within a host.
"""

from __future__ import annotations

from typing import NamedTuple


class Node(NamedTuple):
    """One rank's place in the tree.

    Attributes:
        parent: None for rank 0.
        routes: for each descendant, in rank order, the child that leads to it.
    """

    parent: int | None
    routes: dict[int, int]

    @classmethod
    def of(cls, rank: int, size: int, base: int) -> Node:
        """The place of a rank among ``size``; if ``base >= size``, rank 0 is the parent of all."""
        routes: dict[int, int] = {}
        step = 1
        while step < size and rank % (step * base) == 0:
            for other in range(rank + step, min(rank + step * base, size)):
                routes[other] = other - other % step
            step *= base
        parent = None if rank == 0 else rank - rank % (step * base)
        return cls(parent, routes)

    @property
    def children(self) -> list[int]:
        return [rank for rank, child in self.routes.items() if rank == child]
