"""The report: one HTML page with everything in it, and its pictures as separate PNG files.

Each run has the same color in all pictures.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from localsgd.operations.telemetry.reading import Run
from localsgd.operations.telemetry.summary import (
    Point,
    effective_period,
    hidden_share,
    levels_of,
    logged_names,
    merges_of,
    seconds_of,
    share_below,
    spread_of,
    steps_of,
    stragglers,
    values_of,
    waited_share,
)
from localsgd.operations.telemetry.time_split import time_split

if TYPE_CHECKING:
    from matplotlib.figure import Figure

COLORS = ("#2a6fb0", "#d9731a", "#3b8a4f", "#8a5fb0", "#c0392b", "#1d9a8f", "#66788a", "#b8860b")
_WAIT, _MOVE = "#d9a05b", "#2a6fb0"
_WIDTH = 9.0
# The fields of a ``TimeSplit``, and their colors.
_TASKS = {
    "computing": "#3b8a4f",
    "averaging gradients": "#8a5fb0",
    "rounds": _MOVE,
    "saving": _WAIT,
    "the rest": "#b8c0c8",
}
# More would make a picture too large for browsers.
_MOST_NAMES = 60
# The cells of a table's row, by the column's heading.
type Cells = Mapping[str, str]

_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #222; max-width: 1000px; margin: 2em auto;
       padding: 0 1.2em; }
h1 { font-size: 1.5em; margin-bottom: 0.2em; } h2 { font-size: 1.1em; margin-top: 2em; }
p { color: #4a5563; margin: 0.3em 0 0.8em; } img { max-width: 100%; }
table { border-collapse: collapse; font-size: 0.92em; }
div.wide { overflow-x: auto; }
th, td { padding: 0.25em 0.7em; text-align: right; border-bottom: 1px solid #e6e9ed; }
td { white-space: nowrap; }
th { font-weight: 600; vertical-align: bottom; line-height: 1.2; }
th:first-child, td:first-child { text-align: left; }
"""


def write_page(runs: Sequence[Run], out: str | Path) -> list[Path]:
    """Writes the page to ``out``, and its pictures next to it as ``NAME-loss.png`` and so on.

    Returns:
        The written files, the page first.

    Raises:
        ValueError: without matplotlib, or for a name that does not end in .html.
        OSError: if a file cannot be written.
    """
    out = Path(out).expanduser()
    if out.suffix not in (".html", ".htm"):
        raise ValueError(f"the page's name must end in .html, got {str(out)!r}")
    try:
        drawn = figures(runs)
    except ImportError:
        raise ValueError("a report needs matplotlib: pip install matplotlib") from None
    out.parent.mkdir(parents=True, exist_ok=True)
    paths = {name: out.with_name(f"{out.stem}-{name}.png") for name in drawn}
    for name, figure in drawn.items():
        figure.savefig(paths[name], format="png", dpi=160)
    out.write_text(page(runs, {name: path.read_bytes() for name, path in paths.items()}), "utf-8")
    return [out, *paths.values()]


def page(runs: Sequence[Run], pictures: Mapping[str, bytes]) -> str:
    """The HTML of the page."""
    names = ", ".join(run.name for run in runs[:4]) + (", …" if len(runs) > 4 else "")
    parts = [f"<h1>Runs: {escape(names)}</h1>", _table(map(_totals, runs))]
    for averager in dict.fromkeys(run.averager for run in runs):
        alike = ", ".join(run.name for run in runs if run.averager == averager)
        parts.append(f"<p>{escape(alike)}: <code>{escape(averager)}</code></p>")
    for name, (title, words, rows_of) in _SECTIONS.items():
        if name in pictures:
            data = base64.b64encode(pictures[name]).decode()
            parts += [f"<h2>{title}</h2>", f"<p>{words}</p>"]
            parts.append(f'<img alt="{title}" src="data:image/png;base64,{data}">')
            if rows := [row for run in runs for row in rows_of(run)]:
                parts.append(_table(rows))
    body = "\n".join(parts)
    return (
        '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8">'
        f"<title>{escape(names)}</title><style>{_STYLE}</style></head>\n<body>\n{body}\n"
        "</body></html>\n"
    )


def _totals(run: Run) -> Cells:
    losses, seconds, period = values_of(run, "loss"), seconds_of(run), effective_period(run)
    return {
        "run": run.name,
        "workers": str(run.size),
        "hosts": str(len({host for host, _ in run.hosts.values()})),
        "steps": f"{steps_of(run):,}",
        "rounds": f"{sum(level.rounds for level in levels_of(run)):,}",
        "steps per round": "" if period is None else f"{period:.4g}",
        "seconds": f"{seconds:.3g}",
        "MB between hosts": _millions(run.sent),
        "MB in hosts": _millions(run.host_bytes),
        "% of time waited": f"{100 * waited_share(run):.1f}" if seconds else "",
        "% hidden": f"{100 * hidden_share(run):.0f}",
        "last loss": f"{losses[-1].value:.4g}" if losses else "",
    }


def _logged(run: Run) -> Iterable[Cells]:
    for name in logged_names(run):
        points = values_of(run, name)
        lowest = min(points, key=lambda point: point.value)
        highest = max(points, key=lambda point: point.value)
        yield {
            "run": run.name,
            "name": name,
            "last": f"{points[-1].value:.4g}",
            "lowest": f"{lowest.value:.4g} at step {lowest.step:,}",
            "highest": f"{highest.value:.4g} at step {highest.step:,}",
        }


def _times(run: Run) -> Iterable[Cells]:
    seconds = zip(_TASKS, astuple(time_split(run)), strict=True)
    yield {"run": run.name, **{f"{task} (s)": f"{value:.3g}" for task, value in seconds}}


def _levels(run: Run) -> Iterable[Cells]:
    for level in levels_of(run):
        yield {
            "run": run.name,
            "workers": str(level.workers),
            "rounds": f"{level.rounds:,}",
            "ms waited": f"{1e3 * level.waited_s:.3g}",
            "ms averaging": f"{1e3 * level.moving_s:.3g}",
            "ms hidden": f"{1e3 * level.hidden_s:.3g}",
            "ms training paused": f"{1e3 * level.paused_s:.3g}",
            "MB sent between hosts": _millions(level.sent),
            "MB in hosts": _millions(level.host_bytes),
        }


def _slowest(run: Run) -> Iterable[Cells]:
    """The four ranks that delayed the others most."""
    late = stragglers(run)
    for rank in sorted(late, key=lambda rank: -late[rank].seconds)[:4]:
        host, name = run.hosts[rank]
        yield {
            "run": run.name,
            "rank": str(rank),
            "host": f"{host} ({name})",
            "came last": f"{late[rank].times:,}",
            "ms after the one before": f"{1e3 * late[rank].seconds:.3g}",
        }


def _merges(run: Run) -> Iterable[Cells]:
    found = merges_of(run)
    if found is not None:
        copies = sum(count * times for count, times in found.copies.items()) / found.count
        yield {
            "run": run.name,
            "merges": f"{found.count:,}",
            "copies in one": f"{copies:.2f} of {run.size}",
            "ms to the quorum": f"{1e3 * found.quorum_s:.3g}",
            "ms of grace": f"{1e3 * found.grace_s:.3g}",
            "steps to the merge, median": f"{share_below(found.all_ages, 0.5):,}",
            "95 %": f"{share_below(found.all_ages, 0.95):,}",
            "% late": f"{100 * found.late:.0f}",
            "copies left out": f"{found.left_out:,}",
        }


# For each picture: the heading, an explanation, and the rows of the table below it.
_SECTIONS: Mapping[str, tuple[str, str, Callable[[Run], Iterable[Cells]]]] = {
    "loss": (
        "Logged values",
        "Means over the ranks, against steps, bytes that all ranks have moved (between hosts and "
        "in their memory), and seconds. The thick line is a running mean.",
        _logged,
    ),
    "time": (
        "Where the time goes",
        "Means over the ranks. Computing is the number of steps times the median step. The rest is "
        "what took longer, such as validation and the start. Averages that run beside the backward "
        "pass count in full, and those of DDP's own reducer or on devices count as computing.",
        _times,
    ),
    "rounds": (
        "What rounds cost, by level",
        "Bars show how long the collectives of one rank take. If the mark is further left, "
        "training continued during the rest.",
        _levels,
    ),
    "spread": (
        "Spread between workers",
        "Before a round: the root mean square distance of the workers' parameters from their "
        "mean, and the cosine between a worker's change since the last round and that of the mean.",
        lambda run: (),
    ),
    "stragglers": (
        "Slow ranks",
        "In rounds of all workers: how often each rank was the last to arrive, and how much later "
        "than the one before it, added up over all rounds.",
        _slowest,
    ),
    "merges": (
        "Asynchronous merges",
        "Left: steps between a worker's copy and the merge that it applies next, as median (bar) "
        "and 95th percentile (mark). Middle: the number of copies in a merge. Right: each rank's "
        "share of the merged tokens, including flushes.",
        _merges,
    ),
}


def _millions(nbytes: float) -> str:
    return f"{nbytes / 1e6:,.3g}" if nbytes < 1e9 else f"{nbytes / 1e6:,.0f}"


def _table(rows: Iterable[Cells]) -> str:
    """An HTML table of rows with the same columns, without empty ones."""
    rows = list(rows)
    names = [name for name in rows[0] if any(row[name] for row in rows)]

    def line(cells: Iterable[str], tag: str) -> str:
        return "<tr>" + "".join(f"<{tag}>{escape(cell)}</{tag}>" for cell in cells) + "</tr>"

    lines = [line(names, "th"), *(line((row[name] for name in names), "td") for row in rows)]
    return '<div class="wide"><table>\n' + "\n".join(lines) + "\n</table></div>"


def figures(runs: Sequence[Run]) -> Mapping[str, Figure]:
    """The pictures for which the runs have data, by name."""
    found = {
        "loss": _draw_logged(runs),
        "time": _draw_times(runs),
        "rounds": _draw_rounds(runs),
        "spread": _draw_spreads(runs),
        "stragglers": _draw_stragglers(runs),
        "merges": _draw_merges(runs),
    }
    return {name: figure for name, figure in found.items() if figure is not None}


def _draw_logged(runs: Sequence[Run]) -> Figure | None:
    """A row for each name."""
    names = list(dict.fromkeys(name for run in runs for name in logged_names(run)))[:_MOST_NAMES]
    if not names:
        return None
    figure, axes = _axes(len(names), 3, 0.6 + 2.6 * len(names))
    size, unit = _unit(max(run.sent + run.host_bytes for run in runs))
    labels = ("steps", f"{unit} moved, all ranks", "seconds")
    for index, name in enumerate(names):
        row = axes[3 * index : 3 * index + 3]
        for color, run in zip(_colors(runs), runs, strict=True):
            _draw_points(row, values_of(run, name), color, size)
        row[0].set_ylabel(_plain(name))
        for axis, label in zip(row, labels, strict=True):
            axis.set_xlabel(label)
        for axis in row[1:]:
            axis.sharey(row[0])
            axis.tick_params(labelleft=False)
    _legend(figure, runs)
    return figure


def _draw_points(axes: Sequence[Any], points: Sequence[Point], color: Any, size: float) -> None:
    if not points:
        return
    values = np.array([point.value for point in points])
    ways = (
        [point.step for point in points],
        [point.nbytes / size for point in points],
        [point.seconds for point in points],
    )
    marker = "." if len(points) < 50 else ""
    # If there are many points, a running mean is drawn over the pale original.
    for axis, places in zip(axes, ways, strict=True):
        axis.plot(places, values, color=color, linewidth=0.7, alpha=0.3)
        axis.plot(places, _smooth(values), color=color, linewidth=1.6, marker=marker)


def _draw_times(runs: Sequence[Run]) -> Figure | None:
    seconds = np.array([astuple(time_split(run)) for run in runs])
    if not seconds.any():
        return None
    figure, (axis,) = _axes(1, 1, 1.3 + 0.42 * len(runs))
    places = np.arange(len(runs))[::-1]
    starts = np.cumsum(seconds, axis=1) - seconds
    for index, (task, color) in enumerate(_TASKS.items()):
        axis.barh(places, seconds[:, index], 0.6, left=starts[:, index], color=color, label=task)
    axis.set_yticks(places, [_plain(run.name) for run in runs])
    axis.set_xlabel("seconds of a rank")
    figure.legend(loc="outside upper center", ncols=len(_TASKS), frameon=False)
    return figure


def _draw_rounds(runs: Sequence[Run]) -> Figure | None:
    rows = [(run, level) for run in runs for level in levels_of(run)]
    if not rows:
        return None
    figure, (axis,) = _axes(1, 1, 1.1 + 0.42 * len(rows))
    places = np.arange(len(rows))[::-1]
    waited = np.array([level.waited_s for _, level in rows]) * 1e3
    moving = np.array([level.moving_s for _, level in rows]) * 1e3
    paused = np.array([level.paused_s for _, level in rows]) * 1e3
    axis.barh(places, waited, 0.6, color=_WAIT, label="waiting for others")
    axis.barh(places, moving, 0.6, left=waited, color=_MOVE, label="averaging")
    axis.plot(paused, places, "|", color="#222222", markersize=14, label="training paused")
    axis.set_yticks(places, [f"{_plain(run.name)}: {level.workers} workers" for run, level in rows])
    axis.set_xlabel("milliseconds of a rank in a round, mean")
    axis.legend(frameon=False, loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def _draw_spreads(runs: Sequence[Run]) -> Figure | None:
    spreads = {run.name: spread_of(run) for run in runs}
    if not any(spreads.values()):
        return None
    figure, (left, right) = _axes(1, 2, 3.2)
    for color, found in zip(_colors(runs), spreads.values(), strict=True):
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
    figure, (left, right) = _axes(1, 2, 3.0)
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
    figure, (ages, copies, tokens) = _axes(1, 3, 3.2)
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
    for index, (color, found) in enumerate(zip(_colors(runs), values, strict=True)):
        places = np.array(list(found), float) + (index + 0.5) * width - 0.4
        axis.bar(places, list(found.values()), width, color=color)
        if marks:
            size = 14 * width + 4
            axis.plot(places, list(marks[index].values()), "_", color="#222222", markersize=size)
    keys = sorted({key for found in values for key in found})
    axis.set_xticks(keys if len(keys) <= 16 else keys[:: len(keys) // 8])


def _axes(rows: int, columns: int, height: float) -> tuple[Figure, Sequence[Any]]:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(_WIDTH, height), layout="constrained")
    axes = list(figure.subplots(rows, columns, squeeze=False).flat)
    for axis in axes:
        axis.spines[["top", "right"]].set_visible(False)
        axis.grid(color="#e6e9ed", linewidth=0.6)
        axis.set_axisbelow(True)
    return figure, axes


def _colors(runs: Sequence[Run]) -> Sequence[Any]:
    """A color for each run; if there are many, along the spectrum."""
    if len(runs) <= len(COLORS):
        return COLORS[: len(runs)]
    from matplotlib import colormaps

    return [colormaps["turbo"](place) for place in np.linspace(0.05, 0.95, len(runs))]


def _legend(figure: Figure, runs: Sequence[Run]) -> None:
    from matplotlib.lines import Line2D

    if len(runs) > 1:
        lines = [Line2D([], [], color=color, linewidth=4) for color in _colors(runs)]
        names = [_plain(run.name) for run in runs]
        columns = min(len(runs), 4 if len(runs) <= len(COLORS) else 6)
        figure.legend(lines, names, loc="outside upper center", ncols=columns, frameon=False)
        figure.set_figheight(figure.get_figheight() + 0.2 * ((len(runs) - 1) // columns))


def _plain(name: str) -> str:
    """The name with escaped dollar signs, so that matplotlib sees no formula."""
    return name.replace("$", r"\$")


def _smooth(values: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """A running mean over a fiftieth of the values."""
    window = np.ones(2 * (len(values) // 100) + 1)
    counts = np.convolve(np.ones(len(values)), window, "same")
    return np.asarray(np.convolve(values, window, "same") / counts)


def _unit(most: float) -> tuple[float, str]:
    """The divisor and the unit in which to show bytes."""
    for size, unit in ((1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if most >= size:
            return size, unit
    return 1.0, "bytes"
