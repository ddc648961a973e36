"""``WarmupCheck``: warns if workers drift apart in a warm-up, which has no rounds.

The program may average gradients itself, so only the parameters can tell. Each worker keeps a
digest after the warm-up's last step, and they compare these in the first round, or in a flush
before that.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

from localsgd.arrays import Arena
from localsgd.checks import caller_level
from localsgd.comm.group import Group
from localsgd.comm.meeting import Comparison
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
    # The steps of the first round after the warm-up, and of the last flush; 0 for none.
    _first_round = 0
    _last_flush = 0

    def __init__(self, counting: Counting, *, is_needed: bool) -> None:
        self._counting = counting
        self.is_needed = is_needed
        self._has_warned = False

    @property
    def _last_step(self) -> int:
        return int(getattr(self._counting.schedule, "warmup_steps", 0))

    def needs_values(self, step: int) -> bool:
        """Whether ``record`` must get the parameters after this step."""
        is_last = step == int(getattr(self._counting.schedule, "warmup_steps", 0))
        return is_last and self.is_needed and self._counting.comm.size > 1

    def record(self, arenas: Sequence[Arena]) -> None:
        """Keeps a digest of the parameters at the end of the warm-up."""
        self._digest = _digest_of(arenas)

    def before_round(self, step: int) -> None:
        """Call it if all workers have a round. Collective in the first after the warm-up."""
        if self._is_first_round(step):
            with self._counting.waiting():
                self._compare(step)

    def before_flush(self, arenas: Sequence[Arena]) -> Comparison | None:
        """Lets a flush compare the workers, since training may end before its first round."""
        comm = self._counting.comm
        step = self._counting.step
        last_flush = self._last_flush
        self._last_flush = step
        if not self.is_needed or not isinstance(comm, Group) or comm.size == 1:
            return None
        # A program that flushes after each step is synchronous.
        if min(step, self._last_step) - last_flush < 2:
            return None
        digest = _digest_of(arenas) if step < self._last_step else self._digest
        return None if digest is None else comm.compare_in_passing(digest)

    def _is_first_round(self, step: int) -> bool:
        # Only the step decides, since some workers may have skipped the warm-up or joined later.
        if not self.is_needed or not self._last_step or self._counting.comm.size < 2:
            return False
        due = self._counting.schedule.due
        if not is_builtin(due):
            # Asking about earlier steps could change its state, such as a random generator.
            return step == self._last_step + 1
        if self._last_step <= self._first_round < step and due(self._first_round):
            return False
        self._first_round = next(filter(due, range(self._last_step, step + 1)), 0)
        return self._first_round == step

    def _compare(self, step: int) -> None:
        comm = self._counting.comm
        digest = "".join(comm.within(self._digest or ""))
        digests = comm.collect(digest, label=f"round after step {step}")
        if len(set(digests) - {""}) > 1:
            self.warn()

    def warn(self) -> None:
        """Warns once on rank 0 that the workers have drifted apart."""
        comm = self._counting.comm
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


def _digest_of(arenas: Sequence[Arena]) -> str:
    return "".join(arena.digest() for arena in arenas)
