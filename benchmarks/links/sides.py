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
        settings: those of ``wrap``; empty lets it choose.
    """

    method: str
    size: int = 0
    start: int = 0
    outer: tuple[float, float] = (1.0, 0.0)
    settings: str = ""

    def __str__(self) -> str:
        if self.method == POWER_SGD:
            return f"rank {self.size} from step {self.start}"
        if self.method == TORCHFT:
            return "period {}, outer rate {:g}, momentum {:g}".format(self.size, *self.outer)
        return f"period {self.size}" if self.size else self.settings

    @property
    def period(self) -> int:
        """The steps after which the peers' replicas are equal again."""
        return self.size if self.method in (POST_LOCAL, TORCHFT) else 1

    @property
    def timed_as(self) -> Side:
        """The variant that stands for all whose usual steps take as long."""
        return self._replace(start=min(self.start, EARLIEST_START), outer=_PUBLISHED_OUTER)


# With error feedback, torch allows no earlier one.
EARLIEST_START = 2
_PUBLISHED_OUTER = (0.7, 0.9)
_PERIODS = (8, 32, 128)

PEERS = {
    DDP: [Side(DDP)],
    BFLOAT16: [Side(BFLOAT16)],
    POWER_SGD: [
        Side(POWER_SGD, rank, start) for rank in (1, 4, 16) for start in (EARLIEST_START, 32)
    ],
    POST_LOCAL: [Side(POST_LOCAL, period) for period in _PERIODS],
    TORCHFT: [
        Side(TORCHFT, period, outer=outer)
        for period in _PERIODS
        for outer in (_PUBLISHED_OUTER, (0.7, 0.5))
    ],
}
