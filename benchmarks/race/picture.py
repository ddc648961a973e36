"""Draws the race: loss against seconds on each link, and against bytes."""

from __future__ import annotations

from pathlib import Path

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import FormatStrFormatter, LogLocator, NullFormatter

from benchmarks.race import entries
from benchmarks.race.standings import Standings

COLORS = {
    entries.DDP: "#30363d",
    entries.FP16: "#9aa4af",
    entries.POWER_SGD: "#8a5fb0",
    entries.POST_LOCAL: "#3b8a4f",
    entries.TORCHFT: "#2a6fb0",
    entries.BY_HAND: "#e8a317",
    entries.AUTOMATIC: "#d1341f",
}


def draw(race: Standings, path: Path) -> None:
    """Each method with its fastest settings for the link, and AdamW inside."""
    figure = Figure(figsize=(9, 6.4), layout="constrained")
    *by_seconds, by_bytes = figure.subplots(2, 2, sharey=True).flat
    for axes, link in (*zip(by_seconds, race.on, strict=True), (by_bytes, entries.SLOW)):
        for method, color in COLORS.items():
            best = race.best(link, method)
            x = best.sent_bytes / 1e6 if axes is by_bytes else best.seconds
            width = 1.4 if method in entries.PEERS else 2.4
            axes.plot(x, best.losses, color=color, linewidth=width, label=method)
        axes.axhline(race.target, color="#66788a", linestyle=":", label="3 % above DDP's last loss")
        axes.set_title(
            "Bytes" if axes is by_bytes else f"Links of {entries.link_name(link)}", loc="left"
        )
        axes.set_xlabel("MB sent by each host" if axes is by_bytes else "seconds")
        axes.set(xscale="log", ylim=(0.94 * race.target, 1.25 * race.target))
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 3)))
        axes.xaxis.set_major_formatter(FormatStrFormatter("%g"))
        axes.xaxis.set_minor_formatter(NullFormatter())
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.2)
    figure.supylabel("held-out loss, bits per character", fontsize="medium")
    handles, labels = by_bytes.get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside upper center", ncols=4, frameon=False)
    with matplotlib.rc_context({"svg.hashsalt": "race"}):
        figure.savefig(path, metadata={"Date": None})
