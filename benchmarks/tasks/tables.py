"""The parts of the benchmark, each of which prints a table or some targets."""

from __future__ import annotations

import argparse
import io
import logging
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import redirect_stdout
from functools import partial
from itertools import product
from statistics import geometric_mean

from benchmarks.report import Goal
from benchmarks.tasks.baselines import tuned
from benchmarks.tasks.programs import error_of_gan, share_of_computing
from benchmarks.tasks.rules import automatic, fixed, plain
from benchmarks.tasks.runs import Runs
from benchmarks.tasks.suite import FITTED, KEPT_ASIDE, TASKS
from benchmarks.tasks.task import Task
from localsgd.tuning import Setting

Rule = Callable[[Task, int, int], Setting]
WORKERS, PERIODS = (2, 4, 16), (8, 32, 128)


def _percent(values: Iterable[float]) -> str:
    return "/".join(f"{100 * it:.0f}" for it in values)


def _row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def _head(title: str, *columns: str) -> None:
    print(f"\n{title}\n")
    _row(*columns)
    _row(*["---"] * len(columns))


def _groups(names: Sequence[str]) -> dict[str, list[str]]:
    groups = {"all that the rule was chosen on": FITTED, "all kept aside": KEPT_ASIDE}
    return {key: own for key, it in groups.items() if (own := [n for n in names if n in it])}


def _cell(runs: Runs, name: str, rule: Rule, workers: int, period: int) -> float:
    """The efficiency; of the GAN, the error of synchronous training over its own."""
    loss = runs.simulated(name, rule(TASKS[name], workers, period), workers)
    return runs.synchronous(name) / loss if name == "GAN" else runs.efficiency(name, loss)


def tasks(runs: Runs, names: Sequence[str]) -> None:
    def mean(
        of: Iterable[str],
        rule: Rule = automatic,
        workers: Sequence[int] = WORKERS,
        periods: Sequence[int] = PERIODS,
    ) -> float:
        return geometric_mean(
            _cell(runs, n, rule, *it) for n in of for it in product(workers, periods)
        )

    def row(title: str, of: Sequence[str]) -> None:
        cells = (_percent(mean(of, automatic, [n], [it]) for it in PERIODS) for n in WORKERS)
        _row(title, *cells, *(_percent([mean(of, it)]) for it in (automatic, fixed, plain)))

    columns = [*(f"{it} workers" for it in WORKERS), "mean", "fixed numbers", "plain averaging"]
    _head("Efficiency in % at periods 8/32/128", "task", *columns)
    for title, group in _groups(names).items():
        for name in group:
            row(name, [name])
        row(f"**{title}**", group)
    if "GAN" in names:
        row("GAN: synchronous error / its error", ["GAN"])
    if set(names) != set(TASKS):
        return
    cells = {it: _cell(runs, it[0], automatic, *it[1:]) for it in product(names, WORKERS, PERIODS)}
    ratios = {
        (name, *it): own / max(_cell(runs, name, rule, *it) for rule in (plain, fixed))
        for (name, *it), own in cells.items()
    }
    lowest, worst = min(cells, key=cells.__getitem__), min(ratios, key=ratios.__getitem__)
    least, aside = partial(Goal, at_least=True, unit="%"), KEPT_ASIDE
    print(
        "",
        least("tasks kept aside", "all cells", 100 * mean(aside), 68),
        least("the same with 2 hosts", "period 128", 100 * mean(aside, automatic, [2], [128]), 80),
        least("the lowest cell", str(lowest), 100 * cells[lowest], 10),
        least("the worst cell against the better other rule", str(worst), 100 * ratios[worst], 70),
        least("other text on each worker", "all cells", 100 * mean(["other text"]), 45),
        sep="\n",
    )


def many(runs: Runs, names: Sequence[str]) -> None:
    _head("Efficiency in % with 64 workers", "task", "AutoSGD", "fixed numbers", "plain averaging")
    for name in (it for it in ("large batches", "residual, SGD") if it in names):
        rules = (partial(_cell, runs, name, rule, 64) for rule in (automatic, fixed, plain))
        _row(name, *(_percent(map(cell, PERIODS)) for cell in rules))


def programs(runs: Runs) -> None:
    share = 100 * runs.once("fixed costs", share_of_computing)
    error = max(runs.once(f"GAN in torch, seed {it}", partial(error_of_gan, it)) for it in (0, 1))
    print(
        "",
        Goal("computing, with probes and flush", "2,000 steps, link of 400", share, 90, True, "%"),
        Goal("a GAN in torch", "worse of 2 seeds", error, 3, False, "times the error alone"),
        sep="\n",
    )


def tune(runs: Runs, names: Sequence[str]) -> None:
    for name in (it for it in names if it != "GAN"):
        best = tuned(TASKS[name], partial(runs.synchronous, name))
        print(f"{name}: lr={best.lr}, beta2={best.beta2}, decay={best.decay}")


OF_TASKS: dict[str, Callable[[Runs, Sequence[str]], None]] = {
    "tasks": tasks,
    "many": many,
    "tune": tune,
}
OTHERS = {"programs": programs}


def report(given: argparse.Namespace, parts: Sequence[str], names: Sequence[str]) -> None:
    """Prints these parts, and trains whatever the file of results lacks."""
    logging.getLogger("localsgd").setLevel(logging.ERROR)
    runs = Runs(given.results, given.seeds)
    for part in parts:
        if part in OTHERS:
            OTHERS[part](runs)
        else:
            OF_TASKS[part](runs, names)


def train(given: argparse.Namespace, parts: Sequence[str], name: str) -> None:
    """Adds the results of one task to the file; a process compiles each model only once."""
    begin_s = time.process_time()
    with redirect_stdout(io.StringIO()):
        report(given, parts, [name])
    print(f"{name}: {time.process_time() - begin_s:.0f} s", file=sys.stderr)
