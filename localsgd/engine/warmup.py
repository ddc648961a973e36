"""``WarmupCheck``: warns if workers drift apart in a warm-up, which has no rounds.

The program may average gradients itself, so only the parameters can tell. The workers compare
digests after steps 1, 2, 4, … and after the last one, since first steps may have a rate of 0.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from localsgd.arrays import Arena
from localsgd.checks import caller_level
from localsgd.engine.counting import Counting


class WarmupCheck:
    """Compares the workers in a warm-up; rank 0 warns once.

    Attributes:
        is_needed: False if localsgd averages the gradients, or has another way to check that.
    """

    def __init__(self, counting: Counting, *, is_needed: bool) -> None:
        self._counting = counting
        self.is_needed = is_needed
        self._has_warned = False

    @property
    def _last_step(self) -> int:
        return int(getattr(self._counting.schedule, "warmup_steps", 0))

    def is_due(self, step: int) -> bool:
        if not self.is_needed or step > self._last_step or self._counting.comm.size < 2:
            return False
        return step == self._last_step or step & (step - 1) == 0

    def compare(self, arenas: Sequence[Arena], step: int) -> None:
        """Collective, unless workers may be out of data, and so cannot average by hand either."""
        comm = self._counting.comm
        if not self._counting.ledger.uneven:
            own = "".join(comm.within("".join(arena.digest() for arena in arenas)))
            if len({*comm.collect(own, label=f"step {step} of the warm-up")}) == 1:
                return
        if not self._has_warned and comm.rank == comm.part == 0:
            self._has_warned = True
            warnings.warn(
                f"gradients are not averaged in the warm-up, which ends at step {self._last_step}, "
                "or workers have begun with different values, so each trains its own model: pass "
                "gradients=GradientStage(comm=averager.comm) to PostLocalSGDOptimizer, or call "
                "average_parameters(params.grad) before each of these steps",
                stacklevel=caller_level(),
            )
