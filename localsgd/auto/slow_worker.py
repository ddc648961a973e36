"""Names a worker for which all others wait."""

from __future__ import annotations

from statistics import median_low

from localsgd.auto.measuring import CLEAR_S, ENOUGH_STEPS
from localsgd.auto.stopwatch import Laps
from localsgd.comm.units import seconds_in_words

# A worker is named if its steps take this many times as long as the others': in two reviews in a
# row, or in one.
SLOW = 1.3
_VERY_SLOW = 2.0


class SlowWorker:
    """Looks at the timed steps of each review."""

    def __init__(self) -> None:
        self._suspect: int | None = None

    def warning(self, laps: Laps, *, are_first_steps: bool) -> str | None:
        """None unless a worker is clearly slower."""
        slowest_s = max(laps.usual_s)
        usual_s = median_low(laps.usual_s)
        rank = [*laps.usual_s].index(slowest_s)
        is_slow = laps.slowdown >= SLOW
        is_long = laps.count >= ENOUGH_STEPS and laps.count * slowest_s >= CLEAR_S
        is_clear = rank == self._suspect or (is_long and slowest_s > _VERY_SLOW * usual_s)
        self._suspect = rank if is_slow and not are_first_steps else None
        if not (is_slow and is_clear):
            return None
        return (
            f"a step takes {seconds_in_words(slowest_s)} on rank {rank} and "
            f"{seconds_in_words(usual_s)} on others, which wait for it. To give it smaller "
            "batches, take them from ShardSampler(…, by_speed=True), or for a Trainer of "
            "transformers call attach(trainer, AutoSGD, by_speed=True) without localsgd wrap"
        )
