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
        pace_s, wait_share: those of a step when it settled; 0 if they are unknown.
        changed_s: for how long steps have differed from these; None if they do not.
    """

    table: dict[Setting, Timing] = field(default_factory=dict)
    is_settled: bool = False
    pace_s: float = 0.0
    wait_share: float = 0.0
    changed_s: float | None = None

    def settle(self, timing: Timing) -> None:
        self.is_settled = True
        self.pace_s = timing.pace_s
        self.wait_share = timing.wait_share
        self.changed_s = None

    def has_changed(self, setting: Setting, timing: Timing, seconds: float, waiting: float) -> bool:
        """Whether the settled job has changed for good, so many seconds after the last call."""
        is_slower = min(timing.pace_s, timing.median_s) > CHANGE * self.pace_s
        is_faster = CHANGE * timing.slowest_s < self.pace_s
        has_limit = setting == EXACT or timing.has_rounds
        # The wait may have been above its limit from the start, for want of a better setting.
        limit = max(MARGIN * waiting, CHANGE * self.wait_share)
        is_late = has_limit and timing.wait_share > limit
        if not (timing.is_complete and (is_slower or is_faster or is_late)):
            self.changed_s = None
            return False
        if self.changed_s is None:
            # Time that was already lost by waiting counts, too.
            excess = timing.wait_share - self.wait_share if is_late else 0.0
            self.changed_s = timing.steps * timing.pace_s * excess
        else:
            self.changed_s += seconds
        return self.changed_s >= LASTING_S

    def steps_to_review(self, setting: Setting, timing: Timing, meeting_s: float) -> int:
        """Soon in a trial; later every few seconds, so that meetings take 2 % of the time."""
        if self.is_settled:
            return math.ceil(max(LASTING_S / WINDOWS, 50 * meeting_s) / timing.pace_s)
        if setting.period is None:
            return min(timing.steps, 4)
        wanted = kept_steps(setting) if timing.has_rounds else 2 * setting.period + setting.delay
        return max(1, wanted - timing.steps)
