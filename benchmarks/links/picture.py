"""Draws the time to the loss against the link."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean

from matplotlib.figure import Figure

from benchmarks.links import sides
from benchmarks.links.runs import Job

_COLORS = {
    sides.DDP: "#2a6fb0",
    sides.BFLOAT16: "#7fb2e0",
    sides.POWER_SGD: "#2e8b57",
    sides.POST_LOCAL: "#b8860b",
    sides.TORCHFT: "#8a5fb0",
    sides.ALONE: "#66788a",
    sides.WRAP: "#d1341f",
}
_TICKS = (0.7, 1, 1.5, 2, 3, 4)


def draw(times: Mapping[Job, Mapping[str, Sequence[float]]], path: Path) -> None:
    """``times`` has those of the seeds; a line shows their mean, and a band their range."""
    ratios = [job.ratio for job in times]
    figure = Figure(figsize=(7.2, 3.6), layout="constrained")
    axes = figure.subplots()
    for name, color in _COLORS.items():
        is_ours = name == sides.WRAP
        style = "--" if name == sides.ALONE else "o-"
        label = "localsgd wrap" if is_ours else name
        cells = [of_job[name] for of_job in times.values()]
        width = 3 if is_ours else 1.5
        axes.plot(ratios, [*map(fmean, cells)], style, color=color, label=label, lw=width)
        axes.fill_between(
            ratios, [*map(min, cells)], [*map(max, cells)], color=color, alpha=0.15, lw=0
        )
    axes.set(xscale="log", yscale="log", ylim=(0.6, _TICKS[-1]))
    axes.set_xlabel("slower links →  time to send the model, in steps")
    axes.set_ylabel("time to DDP's loss\n(1 = DDP without a slow link)")
    axes.set_xticks(ratios, [*map(str, ratios)])
    axes.set_yticks(_TICKS, [*map(str, _TICKS)])
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.2)
    figure.legend(loc="outside right center", frameon=False)
    figure.savefig(path, dpi=130)
