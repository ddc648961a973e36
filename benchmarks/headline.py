"""Computes the estimates of docs/will-it-help.md from ``make bench-pace`` and ``make bench-loss``.

Run ``python -m benchmarks.headline`` after you have changed the table in docs/loss.md.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.jobs import ROOT
from benchmarks.readme import with_part

# With gradient accumulation, one machine takes DDP's steps in twice the time.
_LEAST_EFFICIENCY_ALONE = 0.5
_COLUMNS = ["parameters, step", "link", "rounds", "computing", "efficiency"]
_COLUMNS += ["times as fast as one machine", "times as fast as DDP"]


class Efficiencies(NamedTuple):
    """Those of one task."""

    alone: float
    two_hosts: float


def headline() -> str:
    """The table, in Markdown."""
    rows = [_COLUMNS, ["---"] * len(_COLUMNS)]
    of_ddp = 0.0
    for pace in _table(ROOT / "benchmarks/README.md", "parameters, step"):
        name = pace["parameters, step"]
        if name.startswith("TRL"):
            continue
        # A variant of the row before has the same limit.
        of_ddp = _share(pace["limit for DDP"]) if pace["limit for DDP"] else of_ddp
        computing = _share(pace["localsgd wrap"])
        tasks = _tasks(is_bfloat16="bfloat16" in name)
        period, bits, *_ = re.findall(r"\d+", pace["it chose"])
        rows.append(
            [
                name,
                pace["link"],
                f"{bits} bit{'s' * (bits != '1')} every {period} steps",
                f"{100 * computing:.0f} %",
                _range([100 * task.two_hosts for task in tasks], ".0f") + " %",
                _range([task.two_hosts * computing / task.alone for task in tasks], ".1f"),
                _range([task.two_hosts * computing / of_ddp for task in tasks], ".1f"),
            ]
        )
    return "\n".join(f"| {' | '.join(cells)} |" for cells in rows)


def rewrite_headline() -> None:
    path = ROOT / "docs/will-it-help.md"
    path.write_text(with_part(path.read_text(), "headline", f"\n{headline()}\n"))


def _tasks(*, is_bfloat16: bool) -> list[Efficiencies]:
    """Those with AdamW, which the runs of ``bench-pace`` have, too."""
    return [
        Efficiencies(
            max(_share(row["one machine"]), _LEAST_EFFICIENCY_ALONE), _share(row["2 hosts"])
        )
        for row in _table(ROOT / "docs/loss.md", "task")
        if ("bfloat16" in row["task"]) == is_bfloat16 and "SGD" not in row["task"]
    ]


def _table(page: Path, first_column: str) -> list[dict[str, str]]:
    """The rows of the first table that begins with this column."""
    text = page.read_text()
    lines = text[text.index(f"| {first_column} |") :].partition("\n\n")[0].splitlines()
    columns, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return [dict(zip(columns, cells, strict=True)) for cells in rows]


def _share(cell: str) -> float:
    return float(cell.partition(" %")[0]) / 100


def _range(values: Sequence[float], form: str) -> str:
    return " to ".join(dict.fromkeys(format(value, form) for value in (min(values), max(values))))


if __name__ == "__main__":
    rewrite_headline()
