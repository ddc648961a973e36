"""Decoupled workers that are on time, beside streaming DiLoCo."""

from __future__ import annotations

from typing import Any

import numpy as np

from localsgd import Arena, Communicator, DecoupledAverager, StreamingAverager, outer
from localsgd.averagers.decoupled import Merging, Quorum

PLAN = [["a", "c"], ["b"]]


def nesterov() -> outer.OuterOptimizer:
    return outer.SGD(0.7, momentum=0.9, nesterov=True)


def step(arena: Arena, rank: int, number: int) -> None:
    """Moves a worker's parameters; which differ for every rank, step and element."""
    x = arena.flat
    pull = 0.05 * (rank + 1) * (x - np.cos(np.arange(x.size) + rank))
    x[...] = x - pull + 0.02 * np.sin(3.0 * number + rank)


def all_of(size: int, how: Any = "mean") -> dict[str, Any]:
    """The options with which workers are on time."""
    return {"quorum": Quorum(size), "merging": Merging(how), "on_time": True}


def require_streaming(
    comm: Communicator, ours: Arena, theirs: Arena, period: int, delay: int, mixing: float
) -> None:
    """Asserts that both have the same bits after every step.

    Args:
        ours, theirs: equal parameters, a, b and c.
    """
    both: dict[str, Any] = {"outer": nesterov(), "delay": delay, "mixing": mixing}
    decoupled = DecoupledAverager(period, PLAN, comm, **both, **all_of(comm.size))
    streaming = StreamingAverager(period, PLAN, comm, **both)
    decoupled.begin(ours)
    streaming.begin(theirs)
    for number in range(1, 16):
        for arena, averager in ((ours, decoupled), (theirs, streaming)):
            step(arena, comm.rank, number)
            averager.record_samples(4)
            averager.average_parameters(arena)
        assert ours.flat.tobytes() == theirs.flat.tobytes(), number
