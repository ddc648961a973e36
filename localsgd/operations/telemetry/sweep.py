"""Groups the runs of a sweep into settings, and takes the mean of each setting's seeds."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from localsgd.operations.telemetry.curves import Point

type Cost = Literal["steps", "rounds", "bytes", "seconds"]
type Curves = Mapping[str, Sequence[Point]]

COSTS: tuple[Cost, ...] = ("steps", "rounds", "bytes", "seconds")

# As in seed-2, seed2, lr=0.1,seed=2 or period_16_seed_2, but not in reseed2 or seed-0.5.
_SEED = re.compile(r"(?<![a-z])seed[-_=:./ ]?\d+(?![a-z]|\.?\d)", re.IGNORECASE)
_SEPARATORS = "-_,.; "


@dataclass(frozen=True)
class Setting:
    """Runs that differ only in their seed, with the curves of each."""

    name: str
    seeds: Sequence[Curves]

    def curves(self, metric: str) -> list[Sequence[Point]]:
        """Those of the seeds that have logged this name."""
        return [curves[metric] for curves in self.seeds if metric in curves]


@dataclass(frozen=True)
class Band:
    """A logged name over the seeds of a setting; each array has an entry for each logged step.

    Attributes:
        seeds: the number of seeds that were logging at that step.
        mean, low, high: of their values; NaN if one of them is.
        costs: the means of their costs.
    """

    seeds: NDArray[np.int64]
    mean: NDArray[np.float64]
    low: NDArray[np.float64]
    high: NDArray[np.float64]
    costs: Mapping[Cost, NDArray[np.float64]]


def settings_of(runs: Sequence[tuple[str, Curves]]) -> list[Setting]:
    """Groups runs by their names without the seed; leaves out the folders that all have."""
    by_name = defaultdict(list)
    for name, curves in runs:
        by_name[_without_seed(name)].append(curves)
    levels = zip(*(name[:-1] for name in by_name), strict=False)
    common = len(list(takewhile(lambda folders: len(set(folders)) == 1, levels)))
    return [
        Setting("/".join(name[common:]) or "all seeds", seeds) for name, seeds in by_name.items()
    ]


def _without_seed(name: str) -> tuple[str, ...]:
    seed = _SEED.search(name)
    if seed is None:
        return tuple(name.split("/"))
    before = name[: seed.start()].rstrip(_SEPARATORS)
    after = name[seed.end() :]
    if not before or before.endswith("/"):
        after = after.lstrip(_SEPARATORS)
    return tuple(filter(None, (before + after).split("/")))


def cost_of(point: Point, cost: Cost) -> float:
    match cost:
        case "steps":
            return point.step
        case "rounds":
            return point.rounds
        case "bytes":
            return point.nbytes
        case "seconds":
            return point.seconds


def band_of(curves: Sequence[Sequence[Point]]) -> Band:
    """The band at the steps of the curve that goes furthest; the others are interpolated."""
    longest = max(curves, key=lambda curve: curve[-1].step)
    steps = np.array([point.step for point in longest], float)
    known = [np.array([point.step for point in curve], float) for curve in curves]
    is_logging = np.array([(own[0] <= steps) & (steps <= own[-1]) for own in known])

    def at_steps(values: Sequence[Sequence[float]]) -> NDArray[np.float64]:
        return np.array([np.interp(steps, *pair) for pair in zip(known, values, strict=True)])

    values = at_steps([[point.value for point in curve] for curve in curves])
    costs = {
        cost: at_steps([[cost_of(point, cost) for point in curve] for curve in curves])
        for cost in COSTS
    }
    return Band(
        is_logging.sum(axis=0),
        values.mean(axis=0, where=is_logging),
        values.min(axis=0, where=is_logging, initial=np.inf),
        values.max(axis=0, where=is_logging, initial=-np.inf),
        {cost: spent.mean(axis=0, where=is_logging) for cost, spent in costs.items()},
    )
