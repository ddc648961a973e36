"""How long does a step of the small model take, if rounds are frequent?"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from statistics import median
from typing import Any

import localsgd
from benchmarks.jobs import pythons, run_here, run_on_hosts, script
from benchmarks.measure import Times, in_turn_on_all_ranks
from benchmarks.numpy_training import MODELS, Descent, Side, Training, by_hand
from benchmarks.report import Report
from localsgd.comm.communicator import Array

MODULE = "benchmarks.numpy_periods"
PERIODS = (2, 4, 16)
MODEL = MODELS["2,410"]._replace(steps=1025)
BY_HAND = "by hand"


def _stepping(averager: Any, params: list[Array], tree: object) -> Callable[..., object]:
    optimizer = Descent(params, MODEL.lr)

    def step(grads: Sequence[Array]) -> None:
        optimizer.step(grads)
        averager.average_parameters(tree)

    return step


def _of_list(params: list[Array], period: int) -> Callable[..., object]:
    return _stepping(localsgd.PeriodicModelAverager(period), params, params)


def _of_dict(params: list[Array], period: int) -> Callable[..., object]:
    named = dict(zip(("w1", "b1", "w2", "b2"), params, strict=True))
    return _stepping(localsgd.PeriodicModelAverager(period), params, named)


def _with_hierarchy(params: list[Array], period: int) -> Callable[..., object]:
    averager = localsgd.HierarchicalModelAverager({period: "host", 4 * period: "world"})
    return _stepping(averager, params, params)


def _with_wrapper(params: list[Array], period: int) -> Callable[..., object]:
    averager = localsgd.PeriodicModelAverager(period)
    return localsgd.PostLocalSGDOptimizer(Descent(params, MODEL.lr), averager).step


def _step_times(training: Training, period: int, rounds: int) -> Times:
    sides: dict[str, Side] = {
        BY_HAND: partial(by_hand, lr=MODEL.lr, period=period, packs=False),
        "packed": partial(by_hand, lr=MODEL.lr, period=period, packs=True),
        "a list": partial(_of_list, period=period),
        "a dict": partial(_of_dict, period=period),
        "a hierarchy": partial(_with_hierarchy, period=period),
        "the wrapper": partial(_with_wrapper, period=period),
    }
    ways = {name: partial(training.run, name, side) for name, side in sides.items()}
    times = in_turn_on_all_ranks(ways, rounds, warm_ups=1)
    times[BY_HAND] = min(times[BY_HAND], times.pop("packed"), key=median)
    return {name: [seconds / MODEL.steps for seconds in runs] for name, runs in times.items()}


def worker(options: Mapping[str, Any]) -> dict[int, Times] | None:
    training = Training(MODEL)
    times = {period: _step_times(training, period, options["rounds"]) for period in PERIODS}
    return times if localsgd.world().rank == 0 else None


def measure(rounds: int) -> Report:
    report = Report("numpy_periods", f"{__doc__} Columns have the ways to use localsgd.")
    options = {"rounds": rounds}
    for library in pythons():
        found = {
            "one host": run_here(MODULE, 2, options, library),
            "1 Gbit/s": run_on_hosts(MODULE, (1, 1), 1.0, options, library),
        }
        for link, of_periods in found.items():
            for period, times in of_periods.items():
                report.add_times(f"{library}, {link}, period {period}", times, baseline=BY_HAND)
    report.notes = [
        f"The training and the baseline are those above, with {MODEL.steps:,} steps. Times are "
        f"medians of {rounds} alternating repetitions, and include making the averager. "
        "Between two hosts, the hierarchy has only a quarter of the rounds."
    ]
    return report


if __name__ == "__main__":
    script(measure, worker, rounds=15)
