"""Loss against seconds and bytes for each entry and link, from the results of the runs.

Where DDP would take many minutes, it trains on the fast link, which gives the same losses, and a
short run on the slow one measures its seconds and bytes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from benchmarks.race import entries
from benchmarks.race.entries import FAST, SEEDS
from benchmarks.race.runs import Curve, Entry, Run

Numbers = NDArray[np.float64]
_PACE_S, _STEP_S = 8.0, 0.007


@dataclass(frozen=True)
class Standing:
    """An entry on a link; arrays are as in ``Curve``, the means of the seeds.

    Attributes:
        last_losses, last_seconds: of each seed; computed seconds are there once.
    """

    entry: Entry
    seconds: Numbers
    sent_bytes: Numbers
    losses: Numbers
    last_losses: list[float]
    last_seconds: list[float]

    def seconds_to(self, target: float) -> float:
        """When the loss first reaches the target, between two evaluations; infinite if never."""
        reached = np.flatnonzero(self.losses <= target)
        if not reached.size:
            return np.inf
        around = [reached[0], max(reached[0] - 1, 0)]
        return float(np.interp(target, self.losses[around], self.seconds[around]))


def is_computed(entry: Entry, link: str) -> bool:
    return link != FAST and entry.method in entries.SYNCHRONOUS


def trainings(entry: Entry, link: str) -> list[Run]:
    """The whole runs that give the losses of an entry on a link."""
    return [Run("gpt", FAST if is_computed(entry, link) else link, entry, seed) for seed in SEEDS]


def pace(entry: Entry, link: str, curves: Mapping[str, Curve]) -> Run:
    """A run of some seconds, for an entry that has trained."""
    step_bytes = curves[trainings(entry, link)[0].key].sent_bytes[-1] / entry.steps
    step_s = _STEP_S + 8 * step_bytes / (1e9 * entries.LINKS[link])
    # The first steps differ: connections open, and PowerSGD sends whole gradients.
    return Run("gpt", link, entry, SEEDS[0], (4, 4 + math.ceil(_PACE_S / step_s)))


def extended(steps: list[int], measured: ArrayLike, to: list[int]) -> Numbers:
    """Continues the seconds or bytes of a short run to other steps; the last includes its end."""
    first, last, closed = np.asarray(measured, float)
    values: Numbers = first + (np.array(to) - steps[0]) * (last - first) / (steps[1] - steps[0])
    values[-1] += closed - last
    return values


def standing(entry: Entry, link: str, curves: Mapping[str, Curve]) -> Standing:
    whole = [curves[run.key] for run in trainings(entry, link)]
    if is_computed(entry, link):
        short = curves[pace(entry, link, curves).key]
        seconds = np.array([extended(short.steps, short.seconds, whole[0].steps)])
        sent_bytes = extended(short.steps, short.sent_bytes, whole[0].steps)
    else:
        seconds = np.array([curve.seconds for curve in whole])
        sent_bytes = np.mean([curve.sent_bytes for curve in whole], axis=0)
    losses = np.array([curve.losses for curve in whole])
    lasts = losses[:, -1].tolist(), seconds[:, -1].tolist()
    return Standing(entry, seconds.mean(axis=0), sent_bytes, losses.mean(axis=0), *lasts)


class Standings:
    """All entries on all links.

    Attributes:
        on: the standings of each link.
        target: the loss to reach.
    """

    def __init__(self, curves: Mapping[str, Curve]) -> None:
        self.on = {
            link: [standing(entry, link, curves) for entry in those]
            for link, those in entries.ON.items()
        }
        self.target = entries.TARGET * float(self.of(entries.BASELINE, FAST).losses[-1])

    def of(self, entry: Entry, link: str) -> Standing:
        return next(each for each in self.on[link] if each.entry == entry)

    def best(self, link: str, *methods: str) -> Standing:
        """The first of these methods with AdamW to reach the target, or else the lowest loss."""
        those = [s for s in self.on[link] if s.entry.method in methods and s.entry.inner == "AdamW"]
        return min(those, key=lambda each: (each.seconds_to(self.target), each.losses[-1]))

    def seconds(self, link: str, *methods: str) -> float:
        return self.best(link, *methods).seconds_to(self.target)
