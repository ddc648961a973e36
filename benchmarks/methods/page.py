"""The page of methods: tables, pictures, and what papers predict."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.methods.pictures import draw
from benchmarks.methods.results import Results, table
from benchmarks.report import Goal

_WORDS = {"digits": "Handwritten digits", "chars": "Python's source, by character"}
_FAMILIES = {
    "periods": "when to average",
    "outer": "outer steps and delays",
    "codecs": "compressed rounds",
    "gossip": "averaging with neighbors",
    "unlike": "workers with different digits",
}


def write(
    folder: Path,
    results: Results,
    measures: Mapping[str, Mapping[str, str]],
    goals: Sequence[Goal],
    made: str,
) -> None:
    """Writes ``README.md`` and ``pictures/`` into a folder.

    Args:
        measures: of every task, in words.
        made: command, version and machine, in words.
    """
    lines = ["# Loss and bytes by method", "", *_INTRODUCTION, ""]
    for task, found in results.items():
        lines += [f"## {_WORDS[task]}", ""]
        families = list(dict.fromkeys(result.row.family for result in found.values()))
        for family in families if task == "digits" else [""]:
            chosen = [result for result in found.values() if family in ("", result.row.family)]
            words = f"{_WORDS[task]}: {_FAMILIES[family]}" if family else _WORDS[task]
            name = f"pictures/{task}{family and '-'}{family}.png"
            draw(folder / name, words, measures[task]["loss"], chosen)
            lines += [f"![{words}]({name})", ""]
        lines += [*table(measures[task], found), ""]
    lines += ["## Predictions of papers", "", *_PREDICTIONS, "", *predictions(goals), ""]
    (folder / "README.md").write_text("\n".join([*lines, made, ""]))


def predictions(goals: Sequence[Goal]) -> list[str]:
    """Markdown: how many comparisons agree with each prediction."""
    found: dict[str, dict[str, list[bool]]] = {}
    for goal in goals:
        task = goal.setting.partition(":")[0]
        found.setdefault(goal.name, {}).setdefault(task, []).append(goal.kept)
    lines = [f"| prediction | {' | '.join(_WORDS.values())} |", "| --- " * (1 + len(_WORDS)) + "|"]
    for name, tasks in found.items():
        cells = [tasks.get(task, []) for task in _WORDS]
        shown = [f"{sum(cell)} of {len(cell)}" if cell else "" for cell in cells]
        lines.append(f"| {name} | {' | '.join(shown)} |")
    return lines


_INTRODUCTION = (
    "What each method reaches, and how many rounds and bytes it needs: four workers, each on",
    "its own host, so that compression takes effect (`pairs 4, all 16` has two hosts of two).",
    "Numbers are means of three seeds, with the lowest and highest in brackets.",
    "With `unlike`, each worker has different digits.",
    "",
    "The tasks are small: 1,797 digits and 960 steps; 1,920 steps of a character model. With",
    "three seeds, differences of about one standard deviation mean little. `settings.py` has",
    "the papers, the learning rates, and how they were chosen.",
)
_PREDICTIONS = (
    "How many comparisons of methods above agree with what papers predict. One rate is the best",
    "learning rate for DiLoCo.",
)
