"""Tunes all methods of the race by one search, on simulated trainings, and rewrites its tables.

From a start, it moves one number at a time to a neighboring value while that shortens the time to
the target. The best settings are the entries of the race, in ``entries.py``.
"""

from __future__ import annotations

import json
import multiprocessing
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from statistics import mean
from typing import Any, TypeAlias

from benchmarks.jobs import ROOT
from benchmarks.race import entries
from benchmarks.race.entries import BY_HAND, DDP, FAST, MIDDLE, POST_LOCAL, POWER_SGD, SLOW, TORCHFT
from benchmarks.race.runs import Entry
from benchmarks.readme import rewrite
from benchmarks.report import Report
from localsgd.tuning import Inner, Setting, with_momentum

COMMAND = "make bench-tuning"
# All trainings so far; the search repeats none of them.
TRIALS = Path(__file__).with_name("trials.jsonl")
SEEDS, MOST_TRIALS = (10, 11), 20
# In steps: what exact gradients take on each link, and the processor time of a collective.
WAITS, COLLECTIVE = {FAST: 0.1, MIDDLE: 10, SLOW: 100}, 2
# In this task, 1 % of loss is worth 7 % of the steps. Schedules are longer than the target needs.
_STEPS_PER_LOSS, _RESERVE = 7, 1.2

# The values of one number in their order, or of numbers that belong together.
Knob: TypeAlias = Sequence[Mapping[str, Any]]


def _knob(name: str, *values: float) -> Knob:
    return [{name: value} for value in values]


def _streaming(*pairs: tuple[int, int]) -> Knob:
    return [{"fragments": fragments, "delay": delay} for fragments, delay in ((1, 0), *pairs)]


_INNER = [
    _knob("lr", 0.0036, 0.0054, 0.008, 0.012, 0.018, 0.027),
    _knob("beta", 0.2, 0.5, 0.8, 0.9),
]
_PERIOD = _knob("period", 4, 6, 8, 12, 16, 24, 32, 48, 64, 100, 140, 200)
_OUTER = _knob("outer_momentum", 0.5, 0.6, 0.7, 0.75, 0.8, 0.9)
_BLOCKING = {"fragments": 1, "delay": 0}
_OF_TORCHFT = {"period": 100, **_BLOCKING, "alpha": 0.0, "outer_lr": 1.0, "outer_momentum": 0.6}
_OURS = {"period": 8, **_BLOCKING, "bits": 2, "outer_momentum": 0.75}
# For each method, what the search varies.
KNOBS: dict[str, list[Knob]] = {
    POWER_SGD: [_knob("rank", 1, 2, 3, 4), *_INNER],
    POST_LOCAL: [_PERIOD, *_INNER],
    TORCHFT: [
        _streaming((4, 10), (4, 15), (4, 24)),
        _PERIOD,
        _knob("alpha", 0.0, 0.5),
        _OUTER,
        *_INNER,
        _knob("outer_lr", 0.7, 1.0, 1.4),
    ],
    BY_HAND: [
        _knob("bits", 1, 2, 8),
        _PERIOD,
        _streaming((1, 1), (1, 2), (1, 3), (2, 3), (4, 2)),
        _OUTER,
        *_INNER,
    ],
}
_TORCHFT = partial(Entry, TORCHFT, lr=0.008, beta=0.5)
_BY_HAND = partial(Entry, BY_HAND, lr=0.008, beta=0.5)
# For each method, the links in the order of their searches, and a guess that each begins with.
STARTS: dict[str, list[tuple[str, Entry]]] = {
    POWER_SGD: [(link, Entry(POWER_SGD, {"rank": 2}, 3000, lr=0.012)) for link in (SLOW, MIDDLE)],
    POST_LOCAL: [
        (SLOW, Entry(POST_LOCAL, {"period": 32}, 5400)),
        (FAST, Entry(POST_LOCAL, {"period": 16}, 3300)),
        (MIDDLE, Entry(POST_LOCAL, {"period": 48}, 4200, lr=0.012)),
    ],
    TORCHFT: [
        (SLOW, _TORCHFT(_OF_TORCHFT, 3600)),
        (MIDDLE, _TORCHFT(_OF_TORCHFT, 3600)),
        (FAST, _TORCHFT({**_OF_TORCHFT, "period": 24, "outer_momentum": 0.75}, 2400)),
    ],
    BY_HAND: [
        (SLOW, _BY_HAND(_OURS)),
        (MIDDLE, _BY_HAND(_OURS)),
        (SLOW, _BY_HAND({**_OURS, "period": 12, "delay": 3, "bits": 1}, 2200)),
    ],
}


@dataclass(frozen=True)
class Trial:
    """A simulated entry, with the mean of its seeds' last losses."""

    entry: Entry
    loss: float

    def steps_to(self, target: float) -> float:
        return float(self.entry.steps * (self.loss / target) ** _STEPS_PER_LOSS)

    def time_to(self, target: float, link: str) -> float:
        """In steps without communication."""
        return self.steps_to(target) * (1 + waiting(self.entry, WAITS[link]))

    def schedule(self, target: float) -> int:
        """The steps of a training that reaches the target safely."""
        return 100 * round(_RESERVE * self.steps_to(target) / 100)


def waiting(entry: Entry, exact: float) -> float:
    """What communication adds to a step, if an exact average takes ``exact`` steps on the link."""
    options = {"period": 1, **_BLOCKING, **entry.options}
    if entry.method == POWER_SGD:
        # Its share of DDP's bytes on the testbed, in three collectives.
        return float(3 * COLLECTIVE + exact * (0.08 + 0.04 * options["rank"]))
    # A codec's scales take a quarter of a bit per value.
    share = (options["bits"] + 0.25) / 32 if "bits" in options else 1
    exposed = max(0, exact * share - options["fragments"] * options["delay"])
    return float((exposed + COLLECTIVE * options["fragments"]) / options["period"])


def neighbors(entry: Entry, knob: Knob) -> Iterator[Entry]:
    """The entry with the next and with the previous value, if the method allows them."""
    numbers = {**entry.options, "lr": entry.lr, "beta": entry.beta}
    index = next(i for i, values in enumerate(knob) if values.items() <= numbers.items())
    for values in (*knob[index + 1 : index + 2], *knob[max(0, index - 1) : index]):
        options = {**numbers, **values}
        lr, beta = options.pop("lr"), options.pop("beta")
        each, left = divmod(options.get("period", 1), options.get("fragments", 1))
        if options.get("delay", 0) + (entry.method == TORCHFT) <= each and not left:
            yield replace(entry, options=options, lr=lr, beta=beta)


def climb(
    tried: list[Trial],
    knobs: Sequence[Knob],
    train: Callable[[Entry, Trial], Trial],
    cost: Callable[[Trial], float],
) -> Trial:
    """Adds up to ``MOST_TRIALS`` to those tried, and returns the one of the least cost.

    Args:
        train: simulates a neighbor of the best trial so far.
    """
    most, before = len(tried) + MOST_TRIALS, 0
    while before < len(tried):
        before = len(tried)
        for knob in knobs:
            last = None
            while last is not (best := min(tried, key=cost)):
                last = best
                for entry in neighbors(best.entry, knob):
                    is_new = all(replace(it.entry, steps=entry.steps) != entry for it in tried)
                    if is_new and len(tried) < most and best is min(tried, key=cost):
                        tried.append(train(entry, best))
    return min(tried, key=cost)


class Simulator:
    """Simulates the seeds of an entry side by side, unless ``TRIALS`` has their losses."""

    def __init__(self) -> None:
        lines = map(json.loads, TRIALS.read_text().splitlines()) if TRIALS.exists() else ()
        self._losses = {line["entry"]: line["losses"] for line in lines}

    @cached_property
    def _pool(self) -> ProcessPoolExecutor:
        os.environ["XLA_FLAGS"] = "--xla_cpu_multi_thread_eigen=false"
        return ProcessPoolExecutor(len(SEEDS), multiprocessing.get_context("spawn"))

    def trial(self, entry: Entry) -> Trial:
        key = f"{entry.method}; {entry.settings}"
        if key not in self._losses:
            from benchmarks.race.simulation import last_loss

            found = self._pool.map(last_loss, [entry] * len(SEEDS), SEEDS)
            self._losses[key] = [round(loss, 4) for loss in found]
            line = json.dumps({"entry": key, "losses": self._losses[key]}, ensure_ascii=False)
            with TRIALS.open("a") as file:
                print(line, file=file)
            print(line, flush=True)
        return Trial(entry, mean(self._losses[key]))


def tuned(simulator: Simulator) -> dict[tuple[str, str], tuple[Entry, int]]:
    """For each method and link, the best entry and the number of the method's trials."""
    tried = [simulator.trial(Entry(DDP))]
    ddp = climb(tried, _INNER, lambda entry, _: simulator.trial(entry), lambda trial: trial.loss)
    found = {(DDP, link): (ddp.entry, len(tried)) for link in WAITS}
    target = entries.TARGET * ddp.loss

    def train(entry: Entry, best: Trial) -> Trial:
        return simulator.trial(replace(entry, steps=best.schedule(target)))

    for method, starts in STARTS.items():
        tried = []
        for link, start in starts:
            tried += [] if start in (it.entry for it in tried) else [simulator.trial(start)]
            climb(tried, KNOBS[method], train, partial(Trial.time_to, target=target, link=link))
        for link in WAITS:
            best = min(tried, key=partial(Trial.time_to, target=target, link=link))
            found[method, link] = replace(best.entry, steps=best.schedule(target)), len(tried)
    return found


def tuning(simulator: Simulator) -> Report:
    report = Report("race_trials", "How many trials did each method get?", command=COMMAND)
    report.columns = ["method", "trials", "the search varies"]
    counts = {method: count for (method, _), (_, count) in tuned(simulator).items()}
    for method, count in counts.items():
        names = [name for knob in KNOBS.get(method, _INNER) for name in knob[0]]
        report.rows.append([method, str(count), ", ".join(names).replace("_", " ")])
    return report


def recipe(simulator: Simulator) -> Report:
    question = "At equal steps: how much loss do the settings of `AutoSGD` cost?"
    report = Report("race_recipe", question, command=COMMAND)
    report.columns = ["inner optimizer", "setting", "above synchronous training"]

    def local(period: int, delay: int = 0, inner: Inner = "adam") -> Setting:
        workers = entries.WORKERS["gpt"]
        return with_momentum(Setting(period, 2, delay=delay), inner, workers=workers)

    of_adam = [local(9), local(32), local(8, delay=2), Setting(8, 2)]
    groups = [
        (entries.BASELINE, [{"bits": 8}, {"bits": 2}, *(it.options() for it in of_adam)]),
        (entries.MUON_BASELINE, [local(period, inner="muon").options() for period in (10, 32)]),
    ]
    for baseline, settings in groups:
        synchronous = simulator.trial(baseline).loss
        for options in settings:
            loss = simulator.trial(replace(baseline, method=BY_HAND, options=options)).loss
            shown = (
                name for name in ("period", "bits", "delay", "outer_momentum") if name in options
            )
            words = ", ".join(f"{name}={options[name]}" for name in shown)
            report.rows.append(
                [baseline.inner, f"`{words}`", f"{100 * (loss / synchronous - 1):.1f} %"]
            )
    return report


def main() -> None:
    simulator = Simulator()
    reports = [recipe(simulator), tuning(simulator)]
    rewrite(ROOT / "benchmarks/README.md", reports)
    print(*(report.markdown() for report in reports), sep="\n")


if __name__ == "__main__":
    main()
