"""The pictures of a report. A run, and a setting, has the same color in all that show it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import astuple
from typing import TYPE_CHECKING, Any

import numpy as np

from localsgd.operations.telemetry.comparison import Comparison, logged_names
from localsgd.operations.telemetry.drawing import add_legend, colors_of, new_axes, plain
from localsgd.operations.telemetry.figure import bands_of, draw_bands, draw_figure
from localsgd.operations.telemetry.lines import Run
from localsgd.operations.telemetry.summary import (
    levels_of,
    merges_of,
    share_below,
    spread_of,
    stragglers,
)
from localsgd.operations.telemetry.sweep import Cost
from localsgd.operations.telemetry.time_split import time_split

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_WAIT, _MOVE = "#d9a05b", "#2a6fb0"
# The fields of a ``TimeSplit``, and their colors.
TASKS = {
    "computing": "#3b8a4f",
    "averaging gradients": "#8a5fb0",
    "rounds": _MOVE,
    "saving": _WAIT,
    "the rest": "#b8c0c8",
}
# More would make a picture too large for browsers.
_MOST_NAMES = 60
_LOGGED_AGAINST: tuple[Cost, ...] = ("steps", "bytes", "seconds")


def figures(runs: Sequence[Run], comparison: Comparison) -> Mapping[str, Figure]:
    """The pictures for which the runs have data, by name."""
    goal = comparison.goal
    found = {
        "sweep": None if goal is None else draw_figure(comparison, goal),
        "loss": _draw_logged(comparison),
        "time": _draw_times(runs),
        "rounds": _draw_rounds(runs),
        "spread": _draw_spreads(runs),
        "stragglers": _draw_stragglers(runs),
        "merges": _draw_merges(runs),
    }
    return {name: figure for name, figure in found.items() if figure is not None}


def _draw_logged(comparison: Comparison) -> Figure | None:
    """A row for each name."""
    settings = comparison.settings
    names = logged_names(settings)[:_MOST_NAMES]
    if not names:
        return None
    figure, axes = new_axes(len(names), 3, 0.6 + 2.6 * len(names))
    for index, name in enumerate(names):
        row = axes[3 * index : 3 * index + 3]
        panels = dict(zip(_LOGGED_AGAINST, row, strict=True))
        draw_bands(panels, comparison, bands_of(comparison, name), smooths=True)
        row[0].set_ylabel(plain(name))
        for axis in row[1:]:
            axis.sharey(row[0])
            axis.tick_params(labelleft=False)
    if len(settings) > 1:
        add_legend(figure, [setting.name for setting in settings], colors_of(len(settings)))
    return figure


def _draw_times(runs: Sequence[Run]) -> Figure | None:
    seconds = np.array([astuple(time_split(run)) for run in runs])
    if not seconds.any():
        return None
    figure, (axis,) = new_axes(1, 1, 1.3 + 0.42 * len(runs))
    places = np.arange(len(runs))[::-1]
    starts = np.cumsum(seconds, axis=1) - seconds
    for index, (task, color) in enumerate(TASKS.items()):
        axis.barh(places, seconds[:, index], 0.6, left=starts[:, index], color=color, label=task)
    axis.set_yticks(places, [plain(run.name) for run in runs])
    axis.set_xlabel("seconds of a rank")
    figure.legend(loc="outside upper center", ncols=len(TASKS), frameon=False)
    return figure


def _draw_rounds(runs: Sequence[Run]) -> Figure | None:
    rows = [(run, level) for run in runs for level in levels_of(run)]
    if not rows:
        return None
    figure, (axis,) = new_axes(1, 1, 1.1 + 0.42 * len(rows))
    places = np.arange(len(rows))[::-1]
    waited = np.array([level.waited_s for _, level in rows]) * 1e3
    moving = np.array([level.moving_s for _, level in rows]) * 1e3
    paused = np.array([level.paused_s for _, level in rows]) * 1e3
    axis.barh(places, waited, 0.6, color=_WAIT, label="waiting for others")
    axis.barh(places, moving, 0.6, left=waited, color=_MOVE, label="averaging")
    axis.plot(paused, places, "|", color="#222222", markersize=14, label="training paused")
    axis.set_yticks(places, [f"{plain(run.name)}: {level.workers} workers" for run, level in rows])
    axis.set_xlabel("milliseconds of a rank in a round, mean")
    axis.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def _draw_spreads(runs: Sequence[Run]) -> Figure | None:
    spreads = {run.name: spread_of(run) for run in runs}
    if not any(spreads.values()):
        return None
    figure, (left, right) = new_axes(1, 2, 3.2)
    for color, found in zip(colors_of(len(runs)), spreads.values(), strict=True):
        left.plot([step for step, _, _ in found], [s for _, s, _ in found], ".-", color=color)
        known = [(step, cosine) for step, _, cosine in found if cosine is not None]
        right.plot([step for step, _ in known], [c for _, c in known], ".-", color=color)
    left.set(xlabel="steps", ylabel="distance from the mean")
    left.set_ylim(0, 1.1 * left.get_ylim()[1])
    right.set(xlabel="steps", ylabel="cosine with the mean move")
    _legend(figure, runs)
    return figure


def _draw_stragglers(runs: Sequence[Run]) -> Figure | None:
    late = [stragglers(run) for run in runs]
    times = [{rank: entry.times for rank, entry in found.items()} for found in late]
    if not any(any(found.values()) for found in times):
        return None
    figure, (left, right) = new_axes(1, 2, 3.0)
    _bars(left, runs, [_percent(found) for found in times])
    _bars(right, runs, [{rank: 1e3 * e.seconds for rank, e in found.items()} for found in late])
    left.set(xlabel="rank", ylabel="% of rounds in which it was last")
    right.set(xlabel="rank", ylabel="ms after the one before")
    _legend(figure, runs)
    return figure


def _draw_merges(runs: Sequence[Run]) -> Figure | None:
    merges = [merges_of(run) for run in runs]
    if not any(merges):
        return None
    figure, (ages, copies, tokens) = new_axes(1, 3, 3.2)
    steps = [found.ages if found else {} for found in merges]

    def ages_below(share: float) -> list[dict[int, float]]:
        return [{rank: share_below(x, share) for rank, x in of_run.items()} for of_run in steps]

    _bars(ages, runs, ages_below(0.5), marks=ages_below(0.95))
    _bars(copies, runs, [_percent(found.copies) if found else {} for found in merges])
    _bars(tokens, runs, [_percent(found.tokens) if found else {} for found in merges])
    ages.set(xlabel="rank", ylabel="steps from a copy to the merge")
    copies.set(xlabel="copies in a merge", ylabel="% of merges")
    tokens.set(xlabel="rank", ylabel="% of tokens merged")
    _legend(figure, runs)
    return figure


def _percent(counts: Mapping[int, int]) -> dict[int, float]:
    total = max(1, sum(counts.values()))
    return {key: 100 * count / total for key, count in counts.items()}


def _bars(
    axis: Any,
    runs: Sequence[Run],
    values: Sequence[Mapping[int, float]],
    marks: Sequence[Mapping[int, float]] = (),
) -> None:
    """Draws a bar for each key, with the runs side by side, and perhaps a mark above it."""
    width = 0.8 / len(runs)
    for index, (color, found) in enumerate(zip(colors_of(len(runs)), values, strict=True)):
        places = np.array(list(found), float) + (index + 0.5) * width - 0.4
        axis.bar(places, list(found.values()), width, color=color)
        if marks:
            size = 14 * width + 4
            axis.plot(places, list(marks[index].values()), "_", color="#222222", markersize=size)
    keys = sorted({key for found in values for key in found})
    axis.set_xticks(keys if len(keys) <= 16 else keys[:: len(keys) // 8])


def _legend(figure: Figure, runs: Sequence[Run]) -> None:
    if len(runs) > 1:
        add_legend(figure, [run.name for run in runs], colors_of(len(runs)))
