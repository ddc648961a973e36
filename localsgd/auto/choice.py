"""``Choice``: fills the table in trials, and then watches whether the job stays the same.

It gets the same numbers on all ranks, and neither measures nor communicates.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from localsgd.auto.setting import Setting
from localsgd.auto.table import CHANGE, EXACT, MARGIN
from localsgd.auto.timing import LASTING_S, WINDOWS, Timing, kept_steps


@dataclass
class Choice:
    """The progress of the choice.

    Attributes:
        table: the settings that were timed since it began.
        pace_s, wait_s: those of a step when it settled; 0 if they are unknown.
        changed_s: for how long steps have differed from these; None if they do not.
    """

    table: dict[Setting, Timing] = field(default_factory=dict)
    is_settled: bool = False
    pace_s: float = 0.0
    wait_s: float = 0.0
    changed_s: float | None = None

    def settle(self, timing: Timing) -> None:
        self.is_settled = True
        self.pace_s = timing.pace_s
        self.wait_s = timing.wait_s
        self.changed_s = None

    def has_changed(self, setting: Setting, timing: Timing, seconds: float, waiting: float) -> bool:
        """Whether the settled job has changed for good, so many seconds after the last call."""
        shortest_s = self.pace_s / CHANGE
        longest_s = self.pace_s * CHANGE
        is_other = not shortest_s <= timing.pace_s <= longest_s
        is_unanimous = timing.fastest_s > longest_s or timing.slowest_s < shortest_s
        has_limit = setting == EXACT or timing.has_rounds
        # The wait may have been above its limit from the start, for want of a better setting.
        limit = max(MARGIN * waiting, CHANGE * self.wait_s / max(self.pace_s, 1e-9))
        is_late = has_limit and timing.waits_longer(limit)
        if not (timing.is_complete and (is_other or is_late)):
            self.changed_s = None
            return False
        if self.changed_s is None:
            # Evaluations can make all windows long, but they cause no wait.
            self.changed_s = timing.steps * max(0.0, timing.wait_s - self.wait_s) * is_late
        else:
            self.changed_s += seconds
        return self.changed_s >= LASTING_S and (is_unanimous or is_late)

    def steps_to_review(self, setting: Setting, timing: Timing, meeting_s: float) -> int:
        """Soon in a trial; later every few seconds, so that meetings take 2 % of the time."""
        if self.is_settled:
            return math.ceil(max(LASTING_S / WINDOWS, 50 * meeting_s) / timing.pace_s)
        if setting.period is None:
            return min(timing.steps, 4)
        wanted = kept_steps(setting) if timing.has_rounds else 2 * setting.period + setting.delay
        return max(1, wanted - timing.steps)
