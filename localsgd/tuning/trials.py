"""``Choice``: fills the table in trials, and then watches whether the job stays the same.

It gets the same numbers on all ranks, and neither measures nor communicates.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

from localsgd.tuning.choice import (
    CHANGE,
    EXACT,
    MARGIN,
    Forecast,
    excess,
    has_milder_rounds,
    repays_leaving,
)
from localsgd.tuning.forecast import WORTH_A_CHANGE
from localsgd.tuning.setting import Setting
from localsgd.tuning.timing import LASTING_S, TRIAL_STEPS, WINDOWS, Timing, kept_steps

# A ratio of costs or times that is no noise.
MUCH = 1.2
# A change must last for so many steps, too.
_LASTING_STEPS = 4
# However many restarts were in vain, a link that fails must be noticed within minutes.
_MOST_PATIENCE = 64
# A choice that is out of date after fewer steps was not worth its trials.
_WORTHWHILE_STEPS = 100
# Leaving local steps takes about three exact means, so a retry waits for the time of this many.
_MEANS = 200


@dataclass
class Choice:
    """The progress of the choice.

    Attributes:
        table: the settings that were timed since it began.
        pace_s, wait_share: those of a step when it settled; 0 if they are unknown.
        changed_s: for how long steps have differed from these; None if they do not.
        winner, is_new: the last setting on which it settled, and whether that replaced another.
        age_s, first_excess: the time since then, and the winner's ``excess`` at its first review.
        patience: multiplies the time for which a change must last.
        retries, checked_s: how often losers have got another trial, and the age at the last check.
        reopens_gradients: whether their forecast is enough to end local steps.
        expects_overlap: whether that forecast may assume that the backward pass hides their
            transfer. This takes a reason other than longer steps, such as a faster link.
        has_reopened: whether they have ever beaten settled local steps.
    """

    table: dict[Setting, Timing] = field(default_factory=dict)
    is_settled: bool = False
    pace_s: float = 0.0
    wait_share: float = 0.0
    changed_s: float | None = None
    winner: Setting | None = None
    is_new: bool = True
    age_s: float = 0.0
    first_excess: float = 0.0
    patience: int = 1
    retries: int = 0
    checked_s: float = 0.0
    reopens_gradients: bool = False
    expects_overlap: bool = False
    has_reopened: bool = False

    def settle(self, timing: Timing, setting: Setting = EXACT) -> None:
        self.is_settled = True
        self.pace_s = timing.pace_s
        self.wait_share = timing.wait_share
        self.age_s = 0.0
        self.checked_s = 0.0
        self.first_excess = 0.0
        self.is_new = setting != self.winner
        self.winner = setting
        if not self.is_new:
            self.patience = min(2 * self.patience, _MOST_PATIENCE)

    def begin_trial(self) -> None:
        self.is_settled = False
        self.pace_s = 0.0
        self.changed_s = None

    def restart(self) -> None:
        """Forgets the trials, but not whether they were worthwhile."""
        if self.age_s - (self.changed_s or 0.0) < _WORTHWHILE_STEPS * self.pace_s:
            self.patience = min(2 * self.patience, _MOST_PATIENCE)
        elif self.is_new:
            self.patience = 1
        self.table = {}
        self.begin_trial()

    def reopen_gradients(self) -> None:
        """Lets their forecast at its best end local steps."""
        self.reopens_gradients = True
        self.expects_overlap = True
        self.has_reopened = True

    def as_seen(self, timing: Timing) -> Timing:
        """Counts a device's idle time as computing, unless another setting was seen to hide it.

        A host that reads its loss in every step never runs ahead of its device.
        """
        seen = [other.bare_s for setting, other in self.table.items() if not setting.gradient_codec]
        idle_s = min(timing.idle_s, max(0.0, min(seen, default=math.inf) - timing.bare_s))
        of_ranks = [bare_s + idle_s for bare_s in timing.of_ranks]
        return replace(timing, of_ranks=of_ranks, idle_s=0.0 if seen else idle_s)

    def is_beaten(self, setting: Setting, timing: Timing, forecast: Forecast) -> bool:
        """Whether another setting would win with the current steps."""
        table = {**self.table, setting: timing}
        if setting.period:
            return repays_leaving(table, setting, timing.pace_s, forecast)
        ratio = excess(table, setting, forecast, WORTH_A_CHANGE)
        # For want of memory, gradients may have stayed although they were beaten from the start.
        self.first_excess = self.first_excess or max(1.0, ratio)
        return ratio > MARGIN * self.first_excess

    def grants_retry(self, setting: Setting, timing: Timing, forecast: Forecast) -> bool:
        """Whether a loser's forecast is so good that its trial may have been disturbed."""
        steps = max(_WORTHWHILE_STEPS, 10 * (setting.period or 1))
        growth = 4**self.retries
        if self.age_s - self.checked_s < growth * max(3 * LASTING_S, steps * timing.pace_s):
            return False
        self.checked_s = self.age_s
        table = {setting: timing}
        forecast = replace(forecast, is_link_faster=True)
        if setting.period is None:
            is_due = excess(table, setting, forecast, WORTH_A_CHANGE) > MARGIN**2
        else:
            may_leave = self.age_s >= growth * _MEANS * forecast.costs.exact_s
            prefers_gradients = may_leave and excess(table, setting, forecast) > MUCH
            if prefers_gradients:
                self.reopen_gradients()
            is_due = prefers_gradients or has_milder_rounds(setting, forecast)
        self.retries += is_due
        return is_due

    def has_changed(
        self,
        setting: Setting,
        timing: Timing,
        seconds: float,
        waiting: float,
        *,
        is_beaten: bool = False,
    ) -> bool:
        """Whether the settled job has changed for good, so many seconds after the last call."""
        self.age_s += seconds
        is_slower = min(timing.pace_s, timing.median_s) > CHANGE * self.pace_s
        is_faster = CHANGE * timing.slowest_s < self.pace_s
        has_limit = setting == EXACT or timing.has_rounds
        # The wait may have been above its limit from the start, for want of a better setting.
        limit = max(MARGIN * waiting, CHANGE * self.wait_share)
        is_late = has_limit and timing.wait_share > limit
        is_large = is_slower or is_faster or is_late
        if not (timing.is_complete and (is_large or is_beaten)):
            self.changed_s = None
            return False
        if self.changed_s is None:
            # Time that was already lost by waiting counts, too.
            lost_share = timing.wait_share - self.wait_share if is_late else 0.0
            self.changed_s = timing.steps * timing.pace_s * lost_share
        else:
            self.changed_s += seconds
        # Restarts that have kept local steps without a trial of gradients say nothing against one.
        is_first_exit = is_beaten and setting.period is not None and not self.has_reopened
        patience = 1 if is_first_exit else self.patience
        # A small change could be noise, until all windows have new steps.
        steps = max(patience * _LASTING_STEPS, 0 if is_large else timing.steps)
        step_s = min(self.pace_s, timing.pace_s)
        return self.changed_s >= max(patience * LASTING_S, steps * step_s)

    def steps_to_review(self, setting: Setting, timing: Timing, meeting_s: float) -> int:
        """Soon in a trial; later every few seconds, so that meetings take 2 % of the time."""
        if self.is_settled:
            # Short steps may be followed by a long one that no review has seen yet.
            interval_s = min(LASTING_S / WINDOWS, TRIAL_STEPS * timing.pace_s + self.age_s / 2)
            return math.ceil(max(interval_s, 50 * meeting_s) / (timing.pace_s + timing.rare_s))
        if setting.period is None:
            return min(timing.steps, 4)
        wanted = kept_steps(setting) if timing.has_rounds else 2 * setting.period + setting.delay
        return max(1, wanted - timing.steps)
