"""``WarmupCheck``: warns if workers drift apart in a warm-up, which has no rounds.

The program may average gradients itself, so only the parameters can tell. Each worker keeps a
digest after the warm-up's last step, and they compare these in the first round.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from localsgd.arrays import Arena
from localsgd.checks import caller_level
from localsgd.engine.counting import Counting


def is_builtin(method: object) -> bool:
    """Whether localsgd defines this method, and not the program."""
    return str(getattr(method, "__module__", "")).startswith("localsgd.")


class WarmupCheck:
    """Compares the workers after a warm-up; rank 0 warns once.

    Attributes:
        is_needed: False if localsgd averages the gradients, or has another way to check that.
    """

    _digest: str | None = None

    def __init__(self, counting: Counting, *, is_needed: bool) -> None:
        self._counting = counting
        self.is_needed = is_needed
        self._has_warned = False

    @property
    def _last_step(self) -> int:
        return int(getattr(self._counting.schedule, "warmup_steps", 0))

    def needs_values(self, step: int) -> bool:
        """Whether ``after_step`` reads the parameters after this step."""
        return self.is_needed and step == self._last_step and self._counting.comm.size > 1

    def after_step(self, arenas: Sequence[Arena], step: int, *, has_round: bool) -> None:
        """Call it before the step's round. Collective if that is the first after the warm-up."""
        if self.needs_values(step):
            self._digest = "".join(arena.digest() for arena in arenas)
        if has_round and self._is_first_round(step):
            with self._counting.waiting():
                self._compare(step)

    def _is_first_round(self, step: int) -> bool:
        # Only the step decides, since some workers may have skipped the warm-up or joined later.
        if not self.is_needed or not self._last_step or self._counting.comm.size < 2:
            return False
        due = self._counting.schedule.due
        if not is_builtin(due):
            # Asking about earlier steps could change its state, such as a random generator.
            return step == self._last_step + 1
        rounds = filter(due, range(self._last_step, step + 1))
        return next(rounds, None) == step

    def _compare(self, step: int) -> None:
        comm = self._counting.comm
        digest = "".join(comm.within(self._digest or ""))
        digests = comm.collect(digest, label=f"round after step {step}")
        if len(set(digests) - {""}) < 2:
            return
        if not self._has_warned and comm.rank == comm.part == 0:
            self._has_warned = True
            warnings.warn(
                f"gradients are not averaged in the warm-up, which ends at step {self._last_step}, "
                "or workers have begun with different values, so each trains its own model: call "
                "localsgd.average_parameters(gradients, averager.comm) before each of these steps; "
                "or with an Arena, pass gradients=GradientStage(comm=averager.comm) to "
                "PostLocalSGDOptimizer",
                stacklevel=caller_level(),
            )
