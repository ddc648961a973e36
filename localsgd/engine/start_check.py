"""``StartCheck``: warns if the workers have given an outer optimizer different anchors.

Each rank keeps a shard of the anchor, so the model would be pieced together from all of them. The
comparison waits for the first outer step, since a loaded state or a warm-up replaces the anchor.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from localsgd.arrays import Arena
from localsgd.arrays.borrowed import BorrowedArena
from localsgd.checks import caller_level
from localsgd.comm.contract import Communicator
from localsgd.comm.group import Group
from localsgd.comm.meeting import Comparison
from localsgd.comm.reduction.formulas import sgd_step
from localsgd.outer.outer_optimizer import OuterOptimizer


class StartCheck:
    """Compares the initial parameters in the header of the first round."""

    def __init__(self, comm: Group, outer: OuterOptimizer | None, digest: str) -> None:
        self._outer = outer
        self._comm = comm
        self._digest = digest
        self._comparison: Comparison | None = None

    @classmethod
    def of(
        cls, comm: Communicator, outer: OuterOptimizer | None, arenas: Sequence[Arena]
    ) -> StartCheck | None:
        """None for a single worker, and for the arenas of torch, whose adapter compares them."""
        are_numpy = all(type(arena) in (Arena, BorrowedArena) for arena in arenas)
        if not are_numpy or not isinstance(comm, Group) or comm.size == 1:
            return None
        return cls(comm, outer, "".join(arena.digest() for arena in arenas))

    def start(self) -> None:
        """Call it before a round with an outer step."""
        if self._comparison is None:
            self._comparison = self._comm.compare_in_passing(self._digest)

    def finish(self) -> None:
        """Call it after a round of all workers; rank 0 warns."""
        if self._comparison is None or not self._comparison.differs or self._comm.rank:
            return
        # With a rate of 1 and no momentum, the result is the mean, whatever the anchor was.
        if self._outer is not None and self._outer.scalar_step() != (sgd_step, (0,)):
            warnings.warn(
                "the workers have begun with different parameters, but outer= needs equal ones: "
                "use one seed on all ranks, or broadcast the parameters before begin(params) or "
                "the first step",
                stacklevel=caller_level(),
            )
