"""The table of local steps: each task with the settings that ``wrap`` takes, and with baselines."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import NamedTuple

from benchmarks.loss.runs import NotStoredError, Runs
from benchmarks.loss.suite import ADAM_TASKS, FINE_TUNINGS, KEPT_ASIDE, VARIANTS
from benchmarks.loss.training import Task
from benchmarks.report import Goal, Report
from localsgd.tuning import Setting, Trainee
from localsgd.tuning.forecast import best_local, slow_link
from localsgd.tuning.hyperparameters import with_numbers


def chosen(
    task: Task, hosts: int, *, period: int = 8, delay: int = 1, has_safeguards: bool = True
) -> Setting:
    """The setting of ``wrap`` on a link that needs this period and delay."""
    trainee = Trainee(
        task.inner, task.dtype.itemsize, workers=hosts, hosts=hosts, has_safeguards=has_safeguards
    )
    rounds = best_local(slow_link(trainee), trainee, 0.1).plain
    rounds = replace(rounds, period=period, delay=delay, mixing=0.0, short_flush=False)
    return with_numbers(rounds, trainee)


class Column(NamedTuple):
    """A way to train, and the efficiencies in % that the tasks with Adam should reach with it."""

    name: str
    setting: Callable[[Task, int], Setting | None]
    hosts: int = 2
    least_mean: float | None = None
    least_worst: float | None = None


COLUMNS = (
    Column("delay 1", chosen, least_mean=97, least_worst=85),
    Column("delay 2", partial(chosen, delay=2), least_mean=93, least_worst=80),
    Column("unscaled", partial(chosen, has_safeguards=False)),
    Column("plain averaging", lambda task, hosts: Setting(period=8)),
    Column("period 16", partial(chosen, period=16), least_worst=70),
    Column("period 32", partial(chosen, period=32, delay=2), least_worst=70),
    Column("4 hosts", chosen, hosts=4, least_worst=70),
    Column("one machine", lambda task, hosts: None),
)


class Cell(NamedTuple):
    """Efficiencies in %: that of the mean loss, and that of each seed."""

    mean: float
    by_seed: Sequence[float]

    def __str__(self) -> str:
        if len(self.by_seed) == 1:
            return f"{self.mean:.0f}"
        return f"{self.mean:.0f} ({', '.join(f'{share:.0f}' for share in self.by_seed)})"


def measure(runs: Runs, task: Task, column: Column, seeds: Sequence[int]) -> Cell | None:
    """Leaves out the seeds that ``runs`` neither has nor may train; None if none remains."""
    setting = column.setting(task, column.hosts)

    def percent(seeds: Sequence[int]) -> float:
        return 100 * runs.efficiency(task, seeds, runs.mean(task, seeds, column.hosts, setting))

    by_seed = {}
    for seed in seeds:
        with suppress(NotStoredError):
            by_seed[seed] = percent([seed])
    return Cell(percent(list(by_seed)), list(by_seed.values())) if by_seed else None


def local_steps(runs: Runs, seeds: Sequence[int]) -> Report:
    report = Report("loss", "Local steps: efficiency in %, and in parentheses that of each seed.")
    report.columns = ["task", "learning rate", *(column.name for column in COLUMNS)]
    report.notes.append("Tasks with * played no part in choosing the numbers for two hosts.")
    shares: dict[Column, list[float]] = {column: [] for column in COLUMNS}
    of_fine_tunings: dict[Column, list[float]] = {column: [] for column in COLUMNS}
    for task in (*ADAM_TASKS, *VARIANTS):
        cells = {column: measure(runs, task, column, seeds) for column in COLUMNS}
        if any(cells.values()):
            name = task.name + " *" * (task in KEPT_ASIDE)
            report.rows.append(
                [name, f"{task.lr:g}", *(str(cell or "") for cell in cells.values())]
            )
        for column, cell in cells.items():
            if cell and task in ADAM_TASKS:
                shares[column].append(cell.mean)
            if cell and task in FINE_TUNINGS:
                of_fine_tunings[column].append(cell.mean)
        if task is ADAM_TASKS[-1]:
            report.rows.append(_means("**mean**", shares, len(ADAM_TASKS)))
            report.rows.append(
                _means("**mean of fine-tuning**", of_fine_tunings, len(FINE_TUNINGS))
            )
    report.goals = [goal for column in COLUMNS for goal in _goals(column, shares[column])]
    return report


def _means(name: str, shares: Mapping[Column, Sequence[float]], tasks: int) -> list[str]:
    """A row that is empty in the columns that lack a task."""
    means = (f"{fmean(column):.0f}" if len(column) == tasks else "" for column in shares.values())
    return [name, "", *means]


def _goals(column: Column, shares: Sequence[float]) -> list[Goal]:
    scope = f"{column.name}, {len(shares)} of {len(ADAM_TASKS)} tasks"
    goals = []
    if shares and column.least_mean:
        goals.append(Goal("the mean", scope, fmean(shares), column.least_mean, True, "%"))
    if shares and column.least_worst:
        goals.append(Goal("the worst task", scope, min(shares), column.least_worst, True, "%"))
    return goals
