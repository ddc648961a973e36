"""How long things take, in the processes that do them.

Ways of doing one thing take turns (A B C, B C A, …), so that a machine that slows down slows all
of them. Every turn begins at a barrier and counts as long as its slowest rank took.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

type Times = dict[str, list[float]]


def in_turn_on_all_ranks(
    ways: Mapping[str, Callable[[], object]],
    rounds: int,
    *,
    calls: int = 1,
    warm_ups: int = 2,
    clock: Callable[[], float] = time.perf_counter,
) -> Times:
    """Seconds per call of every way in every round; equal on all ranks of an MPI job.

    Collective; after ``localsgd.world()``, which sets MPI up before it starts.
    """
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    mine = _timed(ways, rounds, calls, warm_ups, meet=world.Barrier, clock=clock)
    slowest = {}
    for name, seconds in mine.items():
        values = np.array(seconds)
        world.Allreduce(MPI.IN_PLACE, values, MPI.MAX)
        slowest[name] = values.tolist()
    return slowest


def _timed(
    ways: Mapping[str, Callable[[], object]],
    rounds: int,
    calls: int,
    warm_ups: int,
    meet: Callable[[], object],
    clock: Callable[[], float],
) -> Times:
    names = list(ways)
    times: Times = {name: [] for name in names}
    for turn in range(-warm_ups, rounds):
        first = turn % len(names)
        for name in names[first:] + names[:first]:
            way = ways[name]
            meet()
            begin = clock()
            for _ in range(calls):
                way()
            seconds = (clock() - begin) / calls
            if turn >= 0:
                times[name].append(seconds)
    return times


@dataclass(frozen=True)
class Spread:
    """Median and quartiles of some seconds."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, seconds: Sequence[float]) -> Spread:
        if len(seconds) < 2:
            return cls(seconds[0], seconds[0], seconds[0])
        low, median, high = statistics.quantiles(seconds, n=4, method="inclusive")
        return cls(median, low, high)
