"""The figure of a sweep, with the mean and the range of each setting, and its numbers as CSV."""

from __future__ import annotations

import csv
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from localsgd.operations.telemetry.comparison import Comparison, Goal
from localsgd.operations.telemetry.drawing import add_legend, colors_of, new_axes, plain
from localsgd.operations.telemetry.sweep import COSTS, Band, Cost, band_of
from localsgd.operations.telemetry.verdict import label_of, unit_of

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FORMATS = (".pdf", ".svg", ".png")
# A spreadsheet would run a cell that begins with one of these as a formula.
_FORMULA_SIGNS = ("=", "+", "-", "@")


def bands_of(comparison: Comparison, metric: str) -> dict[int, Band]:
    """By the number of the setting, for those that have logged the name."""
    curves = [setting.curves(metric) for setting in comparison.settings]
    return {number: band_of(seeds) for number, seeds in enumerate(curves) if seeds}


def draw_figure(comparison: Comparison, goal: Goal) -> Figure:
    """A panel against the cost of the options, or else one against each cost.

    Raises:
        ValueError: if a logarithmic axis would be empty.
    """
    options = comparison.options
    if options.against is None:
        figure, axes = new_axes(2, 2, 6.4)
        panels = dict(zip(COSTS, axes, strict=True))
    else:
        figure, axes = new_axes(1, 1, 3.8, width=5.5)
        panels = {options.against: axes[0]}
    bands = bands_of(comparison, goal.metric)
    draw_bands(panels, comparison, bands)
    for cost, axis in panels.items():
        axis.set_ylabel(plain(goal.metric))
        axis.axhline(goal.target, color="#66788a", linewidth=0.8, linestyle="--")
        if options.log_x and any((band.costs[cost] > 0).any() for band in bands.values()):
            axis.set_xscale("log", nonpositive="mask")
        if options.log_y:
            if not any((band.mean > 0).any() for band in bands.values()):
                raise ValueError(f"--log-y needs values above 0, but {goal.metric} has none")
            axis.set_yscale("log", nonpositive="mask")
    colors = colors_of(len(comparison.settings))
    names = [_legend_name(comparison.settings[number].name, band) for number, band in bands.items()]
    add_legend(figure, names, [colors[number] for number in bands])
    return figure


def draw_bands(
    panels: Mapping[Cost, Any],
    comparison: Comparison,
    bands: Mapping[int, Band],
    *,
    smooths: bool = False,
) -> None:
    """Draws each band against each cost; a cross marks the last number before a NaN."""
    size, unit = unit_of(max(band.costs["bytes"].max() for band in bands.values()))
    colors = colors_of(len(comparison.settings))
    for cost, axis in panels.items():
        axis.set_xlabel(f"{unit} per worker" if cost == "bytes" else label_of(cost, comparison))
        for number, band in bands.items():
            places = band.costs[cost] / (size if cost == "bytes" else 1)
            color = colors[number]
            axis.fill_between(places, band.low, band.high, color=color, alpha=0.2, linewidth=0)
            line = band.mean
            if smooths:
                axis.plot(places, line, color=color, linewidth=0.7, alpha=0.3)
                line = _running_mean(line)
            marker = "." if len(places) < 50 else ""
            axis.plot(places, line, color=color, linewidth=1.6, marker=marker)
            is_nan = np.isnan(band.mean)
            ends = np.flatnonzero(~is_nan[:-1] & is_nan[1:])
            axis.plot(places[ends], band.mean[ends], "x", color=color, markersize=9)


def write_figure(comparison: Comparison, goal: Goal, path: Path) -> None:
    """Writes the figure in the format of the name's suffix, with text that can be edited."""
    from matplotlib import rc_context

    with rc_context({"svg.fonttype": "none", "pdf.fonttype": 42}):
        draw_figure(comparison, goal).savefig(path, dpi=160)


def write_numbers(comparison: Comparison, goal: Goal, path: Path) -> None:
    """Writes a row for each point of the figure."""
    costs = [label_of(cost, comparison).replace(" ", "_") for cost in COSTS]
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, quoting=csv.QUOTE_NONNUMERIC)
        writer.writerow(["setting", "metric", "seeds", *costs, "mean", "low", "high"])
        for number, band in bands_of(comparison, goal.metric).items():
            names = [_as_text(comparison.settings[number].name), _as_text(goal.metric)]
            columns = [band.seeds, *band.costs.values(), band.mean, band.low, band.high]
            for row in zip(*(column.tolist() for column in columns), strict=True):
                writer.writerow([*names, *row])


def _as_text(name: str) -> str:
    return f"'{name}" if name.lstrip().startswith(_FORMULA_SIGNS) else name


def _legend_name(name: str, band: Band) -> str:
    if not np.isnan(band.mean[-1]):
        return name
    finite = np.flatnonzero(~np.isnan(band.mean))
    first = finite[-1] + 1 if len(finite) else 0
    return f"{name} (NaN from step {band.costs['steps'][first]:,.0f})"


def _running_mean(values: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Over a fiftieth of the values."""
    window = np.ones(2 * (len(values) // 100) + 1)
    counts = np.convolve(np.ones(len(values)), window, "same")
    return np.asarray(np.convolve(values, window, "same") / counts)
