"""Prints what local steps cost, as efficiency: the share of the steps with which synchronous
training, its schedule shortened, reaches the same held-out loss. Means are geometric.

    tasks     all tasks with 2, 4 and 16 workers, at the bytes of 2 bits every 8, 32 and 128 steps
    many      two tasks with 64 workers
    race      the race's GPT, simulated, with 100 times fewer bytes than DDP
    links     AutoSGD itself chooses on simulated links; speed is efficiency · share of computing
    tune      the best rate, beta2 and decay of synchronous training; not run by default
"""

from __future__ import annotations

import argparse
import logging
import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import geometric_mean

from benchmarks.jobs import ROOT
from benchmarks.race import entries
from benchmarks.race.search import Simulator
from benchmarks.report import Goal
from benchmarks.tasks.baselines import tuned
from benchmarks.tasks.rules import automatic, fixed, plain
from benchmarks.tasks.runs import Runs
from benchmarks.tasks.suite import FITTED, KEPT_ASIDE, TASKS
from benchmarks.tasks.task import Task
from localsgd.tuning import Setting

Rule = Callable[[Task, int, int], Setting]
WORKERS, PERIODS, LINKS = (2, 4, 16), (8, 32, 128), (100, 400, 1600)


def _percent(values: Iterable[float]) -> str:
    return "/".join(f"{100 * it:.0f}" for it in values)


def _row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def _head(title: str, *columns: str) -> None:
    print(f"\n{title}\n")
    _row(*columns)
    _row(*["---"] * len(columns))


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
    fitted, aside = ([it for it in names if it in group] for group in (FITTED, KEPT_ASIDE))
    for title, group in (("all that the rule was chosen on", fitted), ("all kept aside", aside)):
        for name in group:
            row(name, [name])
        if group:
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
    least = partial(Goal, at_least=True, unit="%")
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


def links(runs: Runs, names: Sequence[str], workers: Sequence[int] = WORKERS) -> None:
    title = f"Efficiency and speed in %, if an exact average takes {LINKS} steps"
    _head(title, "task", "workers", "efficiency", "speed")
    for name, count in product((it for it in names if it != "GAN"), workers):
        outcomes = [runs.in_library(name, count, link) for link in LINKS]
        found = [runs.efficiency(name, it.loss) for it in outcomes]
        speeds = (own * it.computing for own, it in zip(found, outcomes, strict=True))
        _row(name, count, _percent(found), _percent(speeds))


def race(names: Sequence[str]) -> None:
    trial = Simulator().trial
    above = 100 * (trial(entries.FEW_BYTES).loss / trial(entries.BASELINE).loss - 1)
    goal = Goal("the race's GPT", "simulated", above, 2.5, False, "% above synchronous loss")
    print(f"\n{goal}", flush=True)


def tune(runs: Runs, names: Sequence[str]) -> None:
    for name in (it for it in names if it != "GAN"):
        best = tuned(TASKS[name], partial(runs.synchronous, name))
        print(f"{name}: lr={best.lr}, beta2={best.beta2}, decay={best.decay}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=["tasks", "many", "race", "links"])
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS), metavar="NAME")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--link-workers", nargs="+", type=int, default=WORKERS)
    parser.add_argument("--results", type=Path, default=ROOT / "out/tasks.jsonl")
    given = parser.parse_args()
    os.environ["LOCALSGD_COMPILE"] = "first"
    logging.getLogger("localsgd").setLevel(logging.ERROR)
    runs = Runs(given.results, given.seeds)
    on_links = partial(links, Runs(given.results, given.seeds[:1]), workers=given.link_workers)
    parts: dict[str, Callable[[Sequence[str]], None]] = {"links": on_links, "race": race}
    parts |= {it.__name__: partial(it, runs) for it in (tasks, many, tune)}
    if unknown := set(given.parts) - set(parts):
        parser.error(f"parts must be of {', '.join(parts)}, got {', '.join(unknown)}")
    for part in given.parts:
        parts[part](given.tasks)


if __name__ == "__main__":
    main()
