"""The ways to train that are compared, each with the variants from which it gets the best."""

from __future__ import annotations

from typing import NamedTuple

DDP = "DDP"
BFLOAT16 = "bfloat16 hook"
POWER_SGD = "PowerSGD"
POST_LOCAL = "post-local SGD"
TORCHFT = "torchft's DiLoCo"
ALONE = "one machine"
WRAP = "`wrap`"


class Side(NamedTuple):
    """A variant of a method.

    Attributes:
        size: PowerSGD's rank, or the period.
        start: the steps with exact gradients before PowerSGD begins.
        outer: the rate and the momentum of DiLoCo's outer optimizer.
        rows: those of a step of one machine; 0 for the task's batch.
    """

    method: str
    size: int = 0
    start: int = 0
    outer: tuple[float, float] = (1.0, 0.0)
    rows: int = 0

    def __str__(self) -> str:
        if self.method == POWER_SGD:
            return f"rank {self.size} from step {self.start}"
        if self.method == TORCHFT:
            return f"period {self.size}, momentum {self.outer[1]:g}"
        if self.method == ALONE:
            return f"{self.rows} rows" if self.rows else "whole batch"
        return f"period {self.size}" if self.size else ""

    @property
    def period(self) -> int:
        """The steps after which the peers' replicas are equal again."""
        return self.size if self.method in (POST_LOCAL, TORCHFT) else 1

    @property
    def timed_as(self) -> Side:
        """The variant that stands for all whose usual steps take as long."""
        return self._replace(start=min(self.start, EARLIEST_START), outer=_PUBLISHED_OUTER)


class Training(NamedTuple):
    """It ends after so many steps, or sooner if it has the held-out loss of ``target``."""

    side: Side
    steps: int
    rate: float
    seed: int = 0
    target: float | None = None


# With error feedback, torch allows no earlier one.
EARLIEST_START = 2
_PUBLISHED_OUTER = (0.7, 0.9)
# All divide DDP's steps.
_PERIODS = (32, 96, 8)

# The likely winners come first, so that others can give up early.
PEERS = {
    TORCHFT: [
        Side(TORCHFT, period, outer=outer)
        for outer in ((0.7, 0.5), _PUBLISHED_OUTER)
        for period in _PERIODS
    ],
    POST_LOCAL: [Side(POST_LOCAL, period) for period in _PERIODS],
    POWER_SGD: [
        Side(POWER_SGD, rank, start) for start in (EARLIEST_START, 32) for rank in (4, 16, 1)
    ],
    BFLOAT16: [Side(BFLOAT16)],
    DDP: [Side(DDP)],
}
