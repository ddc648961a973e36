"""The first table of a report, and the sentences that explain it, for the page and the terminal."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from localsgd.comm.support.units import seconds_in_words
from localsgd.operations.telemetry.comparison import Comparison, Goal, Outcome, is_held_out
from localsgd.operations.telemetry.curves import format_value, mean_of
from localsgd.operations.telemetry.lines import Run
from localsgd.operations.telemetry.sweep import Cost
from localsgd.operations.telemetry.time_split import step_time_s

# Runs whose steps differ by more than this factor were probably disturbed.
_UNEVEN_STEPS = 1.25


@dataclass(frozen=True)
class Verdict:
    """Plain text; each row has its cells by the column's heading."""

    title: str
    rows: Sequence[dict[str, str]]
    conclusion: str
    notes: Sequence[str]


def verdict_of(runs: Sequence[Run], comparison: Comparison, goal: Goal) -> Verdict:
    sign = "≤" if goal.mode == "min" else "≥"
    title = f"Needed to reach {goal.metric} {sign} {format_value(goal.target)}"
    rows = list(_rows(comparison, goal))
    return Verdict(title, rows, _conclusion(comparison), list(_caveats(runs, comparison, goal)))


def label_of(cost: Cost, comparison: Comparison) -> str:
    """The name of a cost, without a unit for bytes."""
    is_predicted = cost == "seconds" and comparison.options.network is not None
    return "predicted seconds" if is_predicted else cost


def unit_of(most_bytes: float) -> tuple[float, str]:
    """The divisor and the unit in which to show bytes."""
    for size, unit in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if most_bytes >= size:
            return size, unit
    return 1.0, "bytes"


def _rows(comparison: Comparison, goal: Goal) -> Iterator[dict[str, str]]:
    points = [point for outcome in comparison.outcomes for point in outcome.reached]
    size, unit = unit_of(max((point.nbytes for point in points), default=0.0))
    groups = sorted({workers for point in points for workers in point.group_rounds})
    best = comparison.best()
    for outcome in comparison.outcomes:
        reached = outcome.reached
        group_rounds = {
            f"rounds of {workers} workers": _range(
                [point.group_rounds.get(workers, 0) for point in reached], _count
            )
            for workers in groups
        }
        yield {
            "setting": outcome.setting.name,
            "reached": f"{len(reached)} of {len(outcome.last_values)}",
            "steps": _range(outcome.costs("steps"), _count),
            "rounds": _range(outcome.costs("rounds"), _count),
            **group_rounds,
            f"{unit} per worker": _range([point.nbytes / size for point in reached], _amount),
            label_of("seconds", comparison): _range(outcome.costs("seconds"), _amount),
            f"last {goal.metric}": _range(outcome.last_values, format_value),
            "": "best" if outcome is best else "",
        }


def _range(values: Sequence[float], formatted: Callable[[float], str]) -> str:
    """The mean of the seeds, and their range if they differ."""
    if not values:
        return "-"
    if diverged := sum(map(math.isnan, values)):
        return "NaN" if diverged == len(values) else f"NaN in {diverged} of {len(values)}"
    mean = formatted(mean_of(values))
    low = formatted(min(values))
    high = formatted(max(values))
    return mean if low == high else f"{mean} ({low} to {high})"


def _count(value: float) -> str:
    return f"{value:,.0f}"


def _amount(value: float) -> str:
    return f"{value:.3g}" if value < 999.5 else _count(value)


def _conclusion(comparison: Comparison) -> str:
    leader = comparison.leader()
    if leader is None:
        return "No setting has reached the target in all of its runs and ended without NaN."
    if len(comparison.outcomes) == 1:
        return "There is only one setting. To compare several, pass their folders."
    cost = label_of(comparison.cost, comparison)
    if rivals := comparison.rivals(leader):
        return (
            f"No setting is marked as the best: in {cost}, the range of {leader.setting.name} "
            f"overlaps with that of {_names(rivals)}."
        )
    sentence = f"{leader.setting.name} reaches the target in the fewest {cost}."
    if len(leader.reached) == 1:
        sentence += " It has only one seed, so this may be chance."
    return sentence


def _names(outcomes: Sequence[Outcome]) -> str:
    return ", ".join(outcome.setting.name for outcome in outcomes)


def _caveats(runs: Sequence[Run], comparison: Comparison, goal: Goal) -> Iterator[str]:
    options = comparison.options
    if any(len(outcome.last_values) > 1 for outcome in comparison.outcomes):
        yield "Cells have the mean of the seeds that reached the target, and their range."
    if options.target is None:
        yield "The target is the best value that all runs reach unless they diverge; see --target."
    if options.network is not None:
        yield (
            f"Seconds are predicted for {options.network} between hosts, from each run's computing "
            "time and bytes."
        )
        if any(run.host_count == 1 for run in runs):
            yield "In a run on one host, each worker counts as a host."
    if options.metric is None and not is_held_out(goal.metric):
        yield (
            f"If {goal.metric} comes from training, it is no guide, since each worker measures it "
            "on its own model. Log val_loss after a flush."
        )
    step_times = [seconds for seconds in map(step_time_s, runs) if seconds]
    if step_times and max(step_times) > _UNEVEN_STEPS * min(step_times):
        yield (
            f"Computing a step took from {seconds_in_words(min(step_times))} to "
            f"{seconds_in_words(max(step_times))} in different runs. If the machine was busy, the "
            "seconds reflect that."
        )
