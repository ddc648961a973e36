"""``Timing``: the seconds per step of one setting, from the last steps of all ranks.

These steps form three windows of whole periods. The mean within a window includes what comes
regularly, such as rounds or the bursts of a loader. The median of the windows leaves out what does
not, such as an evaluation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, median_low
from typing import Any, NamedTuple

from localsgd.auto.setting import Setting

WINDOWS = 3
# A trial that has not lost ends after so many steps, or after a third of them that last this long.
TRIAL_STEPS = 32
LASTING_S = 10.0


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


def summary(laps: Sequence[Lap], setting: Setting) -> list[Any]:
    """What a rank tells the others: all that ``Timing.of`` needs of its laps."""
    fewest = TRIAL_STEPS // WINDOWS + 2
    if (
        setting.period is None
        and min((lap.whole_s for lap in laps), default=0) * fewest > LASTING_S
    ):
        laps = laps[-fewest:]
    unit = setting.period if setting.period and _has_rounds(len(laps), setting) else 1
    windows = [[*map(_mean, zip(*each, strict=True))] for each in _windows(laps, unit)]
    waits = [_mean([lap.wait_s]) for lap in laps] if setting == Setting() else []
    queued = _queued_behind_rounds(laps, unit) if unit > 1 else []
    # The first step may still be slow.
    wholes = sorted(lap.whole_s for lap in laps[1:] or laps) or [0.0]
    means = [_mean(wholes), _mean(wholes[:-1] or wholes)]
    return [len(laps), windows, waits, queued, means, _mean([median_low(wholes)])]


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

    @classmethod
    def of(cls, summaries: Sequence[Sequence[Any]], setting: Setting) -> Timing | None:
        """From the ``summary`` of each rank; None if one has no steps."""
        counts, windows, waits, queued, means, medians = zip(*summaries, strict=True)
        if not (steps := min(counts)):
            return None
        ranks = [[Lap(*window) for window in own] for own in windows]
        by_window = [*zip(*ranks, strict=False)]
        # A clock may not show the steps of a tiny model.
        paces = [max(1e-6, *(lap.whole_s for lap in window)) for window in by_window]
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
            # In each step, another rank may be the last.
            by_step = zip(*(own[-steps:] for own in waits), strict=True)
            least_waits = [*map(fmean, _windows([*map(min, by_step)]))]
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
        )

    @property
    def bare_s(self) -> float:
        return max(1e-6, *self.of_ranks)
