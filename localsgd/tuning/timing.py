"""``Timing``: the seconds per step of one setting, from the last steps of all ranks.

These steps form three windows of whole periods. The mean within a window includes what comes
regularly, such as rounds or the bursts of a loader. The median of the windows leaves out what does
not, such as one evaluation. Long steps that recur less often, such as rollouts, show in three
windows of a much longer history.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, median_low
from typing import Any, NamedTuple

import numpy as np

from localsgd.tuning.setting import Setting

WINDOWS = 3
# A trial that has not lost ends after so many steps, or after a third of them that last this long.
TRIAL_STEPS = 32
LASTING_S = 10.0
HISTORY_STEPS = 8192


class Lap(NamedTuple):
    """A step of one rank.

    Attributes:
        whole_s: the time from the end of the step before.
        bare_s: what it would take at best without communication.
        wait_s: how long it has waited for gradients or rounds.
        collectives_s: the part of ``bare_s`` in the program's own collectives.
    """

    whole_s: float
    bare_s: float
    wait_s: float
    collectives_s: float = 0.0


def kept_steps(setting: Setting) -> int:
    """The most steps that the windows of a setting need."""
    return max(TRIAL_STEPS, WINDOWS * (setting.period or 1))


def summary(
    laps: Sequence[Lap],
    setting: Setting,
    waits: Sequence[Sequence[float]] = (),
    history: Sequence[float] = (),
) -> list[Any]:
    """What a rank tells the others: all that ``Timing.of`` needs of its laps.

    Args:
        waits: for each lap, the parts of its ``wait_s``; usually one for each backward pass.
        history: the ``bare_s`` of many steps, with any setting.
    """
    fewest = TRIAL_STEPS // WINDOWS + 2
    if (
        setting.period is None
        and min((lap.whole_s for lap in laps), default=0) * fewest > LASTING_S
    ):
        laps = laps[-fewest:]
    unit = setting.period if setting.period and _has_rounds(len(laps), setting) else 1
    windows = [[*map(_mean, zip(*each, strict=True))] for each in _windows(laps, unit)]
    waits = waits[-len(laps) :] or [[lap.wait_s] for lap in laps]
    waits = [[_mean([part]) for part in parts] for parts in waits] if setting == Setting() else []
    queued = _queued_behind_rounds(laps, unit) if unit > 1 else []
    # The first step may still be slow.
    wholes = sorted(lap.whole_s for lap in laps[1:] or laps) or [0.0]
    means = [_mean(wholes), _mean(wholes[:-1] or wholes)]
    idle_s = median_low([round(lap.whole_s - lap.bare_s - lap.wait_s, 6) for lap in laps] or [0])
    typical = [_mean([seconds]) for seconds in (median_low(wholes), idle_s, _long_mean(history))]
    return [len(laps), windows, waits, queued, means, *typical]


def _long_mean(history: Sequence[float]) -> float:
    """The shortest step, plus the extra time that recurs in every window of the history."""
    if len(history) < TRIAL_STEPS:
        return 0.0
    seconds = np.array(history)
    # Steps that have become shorter for good have no extra time.
    extra = seconds - np.minimum.accumulate(seconds)
    return float(seconds.min() + min(window.mean() for window in np.array_split(extra, WINDOWS)))


def _wait_for_link(of_ranks: Sequence[Sequence[float]]) -> float:
    """That of one step. In each pass, another rank may come last and wait only for the link."""
    if len({*map(len, of_ranks)}) > 1:
        return min(sum(waits) for waits in of_ranks)
    return sum(min(waits) for waits in zip(*of_ranks, strict=True))


def _queued_behind_rounds(laps: Sequence[Lap], period: int) -> list[float]:
    """For each step of a period, from the latest on, the delay of the program's collectives.

    They share the link with rounds, and so are slow in the same steps of every period.
    """
    seconds = [lap.collectives_s for lap in reversed(laps)]
    usual = [median_low(seconds[phase::period]) for phase in range(period)]
    least_s = min(usual)
    return [_mean([usual_s - least_s]) for usual_s in usual] if least_s else []


def _windows(values: Sequence[Any], unit: int = 1) -> list[Sequence[Any]]:
    """From the latest on, each with a multiple of ``unit`` values."""
    length = unit * max(1, len(values) // (WINDOWS * unit))
    return [values[end - length : end] for end in range(len(values), length - 1, -length)][:WINDOWS]


def _mean(seconds: Sequence[float]) -> float:
    """With few digits, since it crosses the slow link as text."""
    return float(f"{fmean(seconds):.3g}")


def _has_rounds(steps: int, setting: Setting) -> bool:
    return setting.period is not None and steps >= 2 * setting.period + setting.delay


@dataclass(frozen=True)
class Timing:
    """In seconds per step; all ranks have the same one.

    Attributes:
        steps: how many were timed.
        pace_s, fastest_s, slowest_s: the whole time of the median window, and of the other two.
        median_s: that of the median step, which even frequent pauses do not change.
        wait_s: that of the rank that comes last, and so waits only for the link.
        wait_share: the share of the time that this is.
        of_ranks: what each rank would take at best without communication.
        has_rounds: whether the windows are whole periods of local steps.
        is_complete: whether the steps are enough to end a trial.
        idle_s: for how long a device had no work, since compressed gradients held back its host.
        mean_s: a step without communication in the long run, with all long steps that recur.
    """

    steps: int
    pace_s: float
    fastest_s: float
    slowest_s: float
    median_s: float
    wait_s: float
    wait_share: float
    of_ranks: Sequence[float]
    has_rounds: bool
    is_complete: bool
    idle_s: float = 0.0
    mean_s: float = 0.0

    @classmethod
    def of(cls, summaries: Sequence[Sequence[Any]], setting: Setting) -> Timing | None:
        """From the ``summary`` of each rank; None if one has no steps."""
        counts, windows, waits, queued, means, medians, idle, long = zip(*summaries, strict=True)
        if not (steps := min(counts)):
            return None
        ranks = [[Lap(*window) for window in own] for own in windows]
        by_window = [*zip(*ranks, strict=False)]
        # Other ranks may feel a pause only in their next window, so each sorts its own.
        by_speed = zip(*(sorted(lap.whole_s for lap in own) for own in ranks), strict=False)
        # A clock may not show the steps of a tiny model.
        paces = [max(1e-6, *wholes) for wholes in by_speed]
        least_waits = [min(lap.wait_s for lap in window) for window in by_window]
        is_long = steps > TRIAL_STEPS / WINDOWS and steps * min(paces) >= LASTING_S
        has_periods = steps >= WINDOWS * (setting.period or 1)
        is_complete = has_periods and (is_long or steps >= TRIAL_STEPS)
        whole_s = median_low(paces)
        if setting == Setting():
            # Exact gradients also stay if a loader's bursts are too rare for the windows. A
            # pause that has not come again by the end of the trial is no burst.
            of_all, without_longest = zip(*means, strict=True)
            whole_s = max(whole_s, *(without_longest if is_complete else of_all))
            by_step = zip(*(own[-steps:] for own in waits), strict=True)
            least_waits = [*map(fmean, _windows([*map(_wait_for_link, by_step)]))]
            whole_s = max(whole_s, max(long) + median_low(least_waits))
        queued_s = fmean(map(min, zip(*queued, strict=True))) if all(queued) else 0.0
        wait_s = median_low(least_waits) + queued_s
        return cls(
            steps=steps,
            pace_s=median_low(paces),
            fastest_s=min(paces),
            slowest_s=max(paces),
            median_s=max(medians),
            wait_s=wait_s,
            wait_share=wait_s / whole_s,
            of_ranks=[max(0.0, median_low(lap.bare_s for lap in own) - queued_s) for own in ranks],
            has_rounds=_has_rounds(steps, setting),
            is_complete=is_complete,
            idle_s=max(idle),
            mean_s=max(long),
        )

    @property
    def bare_s(self) -> float:
        return max(1e-6, *self.of_ranks)

    @property
    def rare_s(self) -> float:
        """What recurring long steps add to the mean step, beyond what the windows show."""
        return max(0.0, self.mean_s - self.bare_s)
