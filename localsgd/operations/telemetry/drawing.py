"""What all pictures of a report share: axes, colors and legends."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from matplotlib.figure import Figure

COLORS = ("#2a6fb0", "#d9731a", "#3b8a4f", "#8a5fb0", "#c0392b", "#1d9a8f", "#66788a", "#b8860b")
# The width of a character of a legend, and of the line and the gap of an entry, in inches.
_CHARACTER = 0.08
_ENTRY = 0.7


def new_axes(
    rows: int, columns: int, height: float, *, width: float = 9.0
) -> tuple[Figure, Sequence[Any]]:
    """A figure with this size in inches, and its axes row by row."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), layout="constrained")
    axes = list(figure.subplots(rows, columns, squeeze=False).flat)
    for axis in axes:
        axis.spines[["top", "right"]].set_visible(False)
        axis.grid(color="#e6e9ed", linewidth=0.6)
        axis.set_axisbelow(True)
    return figure, axes


def colors_of(count: int) -> Sequence[Any]:
    """Different colors; if there are many, along the spectrum."""
    if count <= len(COLORS):
        return COLORS[:count]
    from matplotlib import colormaps

    return [colormaps["turbo"](0.05 + 0.9 * number / (count - 1)) for number in range(count)]


def add_legend(figure: Figure, names: Sequence[str], colors: Sequence[Any]) -> None:
    """Adds a legend above the axes, and makes the figure higher for its rows."""
    from matplotlib.lines import Line2D

    lines = [Line2D([], [], color=color, linewidth=4) for color in colors]
    entry_width = _ENTRY + _CHARACTER * max(map(len, names))
    columns = max(1, min(len(names), int(figure.get_figwidth() / entry_width)))
    labels = [plain(name) for name in names]
    figure.legend(lines, labels, loc="outside upper center", ncols=columns, frameon=False)
    figure.set_figheight(figure.get_figheight() + 0.22 * ((len(names) - 1) // columns))


def plain(name: str) -> str:
    """The name with escaped dollar signs, so that matplotlib sees no formula."""
    return name.replace("$", r"\$")
