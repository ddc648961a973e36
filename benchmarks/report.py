"""What a benchmark found: a table, and whether targets are met."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from benchmarks.measure import Spread

OURS = "localsgd"


@dataclass(frozen=True)
class Goal:
    """A measured number and the target for it.

    Attributes:
        name: of the target.
        setting: what it was measured on, as in ``4 ranks``.
        measured: None if it was not measured.
        wanted: the bound.
        at_least: whether the bound is the least that is wanted, or the most.
        unit: what both numbers count.
        reason: why it was not measured.
    """

    name: str
    setting: str
    measured: float | None
    wanted: float
    at_least: bool
    unit: str
    reason: str = ""

    @property
    def kept(self) -> bool:
        if self.measured is None:
            return False
        return self.measured >= self.wanted if self.at_least else self.measured <= self.wanted

    @property
    def bound(self) -> str:
        return f"at {'least' if self.at_least else 'most'} {self.wanted:.3g} {self.unit}"

    @property
    def number(self) -> str:
        return f"{self.measured:.3g}"

    @property
    def result(self) -> str:
        return f"{self.number} ({self.setting})"

    def __str__(self) -> str:
        if self.measured is None:
            return f"target {self.name}: {self.bound}: not measured: {self.reason}"
        verdict = "met" if self.kept else "missed"
        return f"target {self.name}: {self.bound}: {verdict}, {self.result}"


@dataclass
class Report:
    """What one script found.

    Attributes:
        name: of the script.
        question: what it answers.
        times: by setting and by what was measured, as the table shows it.
        columns, rows: another table.
        notes: what a reader of the table must know.
        command: what measures it, unless that is the script.
    """

    name: str
    question: str
    times: dict[str, dict[str, str]] = field(default_factory=dict)
    columns: list[str] = field(default_factory=list)
    rows: list[list[str]] = field(default_factory=list)
    goals: list[Goal] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    command: str = ""

    def add_times(
        self, setting: str, times: Mapping[str, Sequence[float]], baseline: str = OURS
    ) -> dict[str, Spread]:
        """Adds medians of one setting, with ratios to the baseline; returns the spreads."""
        spreads = {name: Spread.of(seconds) for name, seconds in times.items()}
        for name, spread in spreads.items():
            cell, ratio = in_cell(spread), spread.median / spreads[baseline].median
            if name != baseline:
                cell = f"{cell} ({ratio:.2f})"
            self.times.setdefault(setting, {})[name] = cell
        return spreads

    def want_faster(
        self, setting: str, spreads: Mapping[str, Spread], peer: str, least: float
    ) -> None:
        """Adds the goal that ours takes ``least`` times less than a peer."""
        faster = spreads[peer].median / spreads[OURS].median
        name = self.name.replace("_", "-")
        self.goals.append(Goal(name, setting, faster, least, True, "times faster"))

    def markdown(self) -> str:
        """Table and notes; without a table, the numbers that have targets."""
        lines = [self.question, ""]
        for columns, rows in (self._of_times(), (self.columns, self.rows)):
            if rows:
                table = [columns, ["---"] * len(columns), *rows]
                lines += [f"| {' | '.join(cells)} |" for cells in table] + [""]
        found = [] if self.times or self.rows else figures(self.goals)
        bullets = [*(f"- {note}" for note in self.notes), *found]
        return "\n".join([*lines, *bullets, *[""] * bool(bullets)])

    def _of_times(self) -> tuple[list[str], list[list[str]]]:
        """Columns and rows; there are at least as many rows as columns."""
        settings = list(self.times)
        names = list(dict.fromkeys(name for cells in self.times.values() for name in cells))
        if len(settings) > len(names):
            rows = [[each, *(self.times[each].get(x, "") for x in names)] for each in settings]
            return ["", *names], rows
        rows = [[name, *(self.times[each].get(name, "") for each in settings)] for name in names]
        return ["", *settings], rows

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Report:
        goals = [Goal(**goal) for goal in value["goals"]]
        return cls(**{**value, "goals": goals})


def in_cell(spread: Spread) -> str:
    """The median, and the quartiles if one differs from it by more than a tenth."""
    low, median, high = spread.low, spread.median, spread.high
    if max(median - low, high - median) <= 0.1 * median:
        return shown(median)
    return f"{shown(median)} [{shown(low)} - {shown(high)}]"


def figures(goals: Sequence[Goal]) -> list[str]:
    """A line for each unit, with what was measured in it."""
    lines: list[str] = []
    for unit in dict.fromkeys(goal.unit for goal in goals):
        those = [goal for goal in goals if goal.unit == unit]
        lines += {f"- Not measured: {it.reason}": 0 for it in those if it.measured is None}
        found = sorted(
            (it for it in those if it.measured is not None), key=lambda it: it.measured or 0
        )
        if found:
            numbers = " to ".join(dict.fromkeys((found[0].number, found[-1].number)))
            where = found[0].setting if len(found) == 1 else f"{len(found)} settings"
            lines.append(f"- {numbers} {unit} ({where})")
    return lines


def shown(seconds: float) -> str:
    """Seconds in a unit that suits them, to three digits."""
    for scale, unit in ((1.0, "s"), (1e-3, "ms")):
        if seconds >= scale:
            return f"{seconds / scale:.3g} {unit}"
    return f"{seconds / 1e-6:.3g} µs"
