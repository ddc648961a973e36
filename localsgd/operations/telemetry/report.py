"""The report: one HTML page with all its tables and pictures in it."""

from __future__ import annotations

import base64
import io
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple
from html import escape
from pathlib import Path

from localsgd.operations.telemetry.comparison import Comparison, Options, compare
from localsgd.operations.telemetry.curves import Point, curves_of, format_value
from localsgd.operations.telemetry.lines import Run
from localsgd.operations.telemetry.pictures import TASKS, figures
from localsgd.operations.telemetry.summary import (
    effective_period,
    hidden_share,
    levels_of,
    merges_of,
    rounds_of,
    seconds_of,
    share_below,
    steps_of,
    stragglers,
    waited_share,
)
from localsgd.operations.telemetry.time_split import time_split
from localsgd.operations.telemetry.verdict import verdict_of

# The cells of a table's row, by the column's heading.
type Cells = Mapping[str, str]

_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #222; max-width: 1000px; margin: 2em auto;
       padding: 0 1.2em; }
h1 { font-size: 1.5em; margin-bottom: 0.2em; } h2 { font-size: 1.1em; margin-top: 2em; }
p { color: #4a5563; margin: 0.3em 0 0.8em; } img { max-width: 100%; }
table { border-collapse: collapse; font-size: 0.92em; }
div.wide { overflow-x: auto; margin-bottom: 0.8em; }
th, td { padding: 0.25em 0.7em; text-align: right; border-bottom: 1px solid #e6e9ed; }
td { white-space: nowrap; }
th { font-weight: 600; vertical-align: bottom; line-height: 1.2; }
tr.best { background: #e8f3ea; font-weight: 600; }
th:first-child, td:first-child { text-align: left; }
"""


def write_page(
    runs: Sequence[Run],
    out: str | Path,
    comparison: Comparison | None = None,
    *,
    keeps_pictures: bool = False,
) -> list[Path]:
    """Writes the page to ``out``; it needs matplotlib.

    Args:
        comparison: None compares the runs by the default options.
        keeps_pictures: whether to write its pictures next to it, as ``NAME-loss.png`` and so on.

    Returns:
        The written files, the page first.

    Raises:
        ValueError: for a name that does not end in .html.
        OSError: if a file cannot be written.
    """
    out = Path(out).expanduser()
    if out.suffix not in (".html", ".htm"):
        raise ValueError(f"the page's name must end in .html, got {str(out)!r}")
    comparison = comparison or compare(runs, Options())
    pictures = {}
    for name, figure in figures(runs, comparison).items():
        file = io.BytesIO()
        figure.savefig(file, format="png", dpi=160)
        pictures[name] = file.getvalue()
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(page(runs, comparison, pictures), "utf-8")
    written = [out]
    if keeps_pictures:
        for name, picture in pictures.items():
            written.append(out.with_name(f"{out.stem}-{name}.png"))
            written[-1].write_bytes(picture)
    return written


def page(runs: Sequence[Run], comparison: Comparison, pictures: Mapping[str, bytes]) -> str:
    """The HTML of the page."""
    settings = comparison.settings
    names = ", ".join(setting.name for setting in settings[:4]) + ", …" * (len(settings) > 4)
    parts = [f"<h1>Runs: {escape(names)}</h1>"]
    if comparison.goal is not None:
        verdict = verdict_of(runs, comparison, comparison.goal)
        parts += [f"<h2>{escape(verdict.title)}</h2>", _table(verdict.rows)]
        parts.append(f"<p><b>{escape(verdict.conclusion)}</b></p>")
        parts.append(f"<p>{escape(' '.join(verdict.notes))}</p>")
    if "sweep" in pictures:
        parts.append(_image("The settings compared", pictures["sweep"]))
        parts.append(f"<p>{_FIGURE_CAPTION}</p>")
    parts += ["<h2>Each run, as measured</h2>", _table(map(_totals, runs)), *_methods(runs)]
    for name, (title, words, rows_of) in _SECTIONS.items():
        if name in pictures:
            parts += [f"<h2>{title}</h2>", f"<p>{words}</p>", _image(title, pictures[name])]
            if rows := [row for run in runs for row in rows_of(run)]:
                parts.append(_table(rows))
    body = "\n".join(parts)
    return (
        '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8">'
        f"<title>{escape(names)}</title><style>{_STYLE}</style></head>\n<body>\n{body}\n"
        "</body></html>\n"
    )


def _image(title: str, picture: bytes) -> str:
    return f'<img alt="{title}" src="data:image/png;base64,{base64.b64encode(picture).decode()}">'


def _methods(runs: Sequence[Run]) -> Iterator[str]:
    names = defaultdict(list)
    for run in runs:
        names[run.averager].append(run.name)
    for averager, alike in names.items():
        yield f"<p>{escape(', '.join(alike))}: <code>{escape(averager)}</code></p>"


def _totals(run: Run) -> Cells:
    seconds = seconds_of(run)
    period = effective_period(run)
    rounds, group_rounds = rounds_of(run)
    levels = [f"{count:,} of {workers} workers" for workers, count in group_rounds.items()]
    return {
        "run": run.name,
        "workers": str(run.size),
        "hosts": str(run.host_count),
        "steps": f"{steps_of(run):,}",
        "rounds": f"{rounds + sum(group_rounds.values()):,}",
        "by level": ", ".join([*levels, f"{rounds:,} of all"]) if levels else "",
        "steps per round of all": "" if period is None else f"{period:.4g}",
        "seconds": f"{seconds:.3g}",
        "MB between hosts": _millions(run.sent),
        "MB in hosts": _millions(run.host_bytes),
        "% of time waited": f"{100 * waited_share(run):.1f}" if seconds else "",
        "% hidden": f"{100 * hidden_share(run):.0f}",
    }


def _logged(run: Run) -> Iterable[Cells]:
    for name, points in curves_of(run).items():
        numbers = [point for point in points if not math.isnan(point.value)]
        first_nan = next((point for point in points if math.isnan(point.value)), None)
        yield {
            "run": run.name,
            "name": name,
            "last": format_value(points[-1].value),
            "lowest": _at_step(min(numbers, key=lambda point: point.value, default=None)),
            "highest": _at_step(max(numbers, key=lambda point: point.value, default=None)),
            "first NaN": "" if first_nan is None else f"step {first_nan.step:,}",
        }


def _at_step(point: Point | None) -> str:
    return "" if point is None else f"{point.value:.4g} at step {point.step:,}"


def _times(run: Run) -> Iterable[Cells]:
    seconds = zip(TASKS, astuple(time_split(run)), strict=True)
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


_FIGURE_CAPTION = (
    "Lines are means over the seeds, and bands their range. The dashed line is the target, and a "
    "cross marks the last number before a NaN. Bytes are those sent to other hosts, or in a run on "
    "one host those moved between workers."
)
# For each picture: the heading, an explanation, and the rows of the table below it.
_SECTIONS: Mapping[str, tuple[str, str, Callable[[Run], Iterable[Cells]]]] = {
    "loss": (
        "Logged values",
        "Means over the ranks and the seeds. The thick line is a running mean. Infinity counts as "
        "NaN.",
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

    def cells(texts: Iterable[str], tag: str) -> str:
        return "".join(f"<{tag}>{escape(text)}</{tag}>" for text in texts)

    lines = [f"<tr>{cells(names, 'th')}</tr>"]
    for row in rows:
        start = '<tr class="best">' if row.get("") == "best" else "<tr>"
        lines.append(f"{start}{cells((row[name] for name in names), 'td')}</tr>")
    return '<div class="wide"><table>\n' + "\n".join(lines) + "\n</table></div>"
