"""Draws the speedup over one machine against the link."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from statistics import fmean

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.links import sides
from benchmarks.links.race import Outcomes
from benchmarks.links.task import Task

_COLORS = {
    sides.LOCAL_STEPS: "#d1341f",
    sides.WRAP: "#f08c6a",
    sides.TORCHFT: "#8a5fb0",
    sides.POST_LOCAL: "#b8860b",
    sides.POWER_SGD: "#2e8b57",
    sides.DDP: "#2a6fb0",
}


def draw(races: Mapping[Task, Outcomes], path: Path) -> None:
    """One panel per task; a point shows the mean of the seeds, and a bar their range."""
    figure = Figure(figsize=(9.4, 3.6), layout="constrained")
    widths = [len(task.ratios) for task in races]
    (panels,) = figure.subplots(1, len(races), sharey=True, squeeze=False, width_ratios=widths)
    for axes, (task, table) in zip(panels, races.items(), strict=True):
        _draw_task(axes, task, table)
    panels[0].set_ylabel("speedup over one machine")
    figure.supxlabel("time to send the model, in steps (slower links →)", size="medium", x=0.43)
    panels[0].set_ylim(bottom=0)
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right center", frameon=False)
    figure.savefig(path, dpi=130)


def _draw_task(axes: Axes, task: Task, table: Outcomes) -> None:
    ratios = task.ratios
    for index, (method, color) in enumerate(_COLORS.items()):
        is_ours = method in sides.OURS
        label = f"localsgd {method}" if is_ours else method
        width = 3 if is_ours else 1.5
        cells = [[outcome.speedup for outcome in table[ratio, method]] for ratio in ratios]
        # Side by side, so that no bar hides another.
        places = [ratio * 1.1 ** (index - len(_COLORS) // 2) for ratio in ratios]
        axes.plot(places, [*map(fmean, cells)], "o-", color=color, label=label, lw=width)
        axes.vlines(places, [*map(min, cells)], [*map(max, cells)], color=color, alpha=0.4, lw=3)
    axes.axhline(1, color="#66788a", linestyle="--", label=sides.ONE_MACHINE)
    axes.set(xscale="log", title=task.name, xlim=(ratios[0] / 1.6, ratios[-1] * 1.6))
    axes.set_xticks(ratios, [*map(str, ratios)])
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.2)
