"""Rows, their models, and how their sides are timed."""

from __future__ import annotations

import gc
import re
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from benchmarks.measure import in_turn_on_all_ranks
from benchmarks.report import OURS

Array = NDArray[Any]
Side = Callable[[], object]

# The layers of each model, and their width. A layer has a square matrix and a bias.
MODELS = {"small": (2, 32), "deep": (100, 32), "large": (16, 512)}
ALL = tuple(MODELS)
SMALL_AND_LARGE = "small", "large"
PERIOD = 8
NEVER = 10**9
# A turn repeats the sides until the slowest has taken about this long.
_TURN_S = 0.02

# What a row enters here ends with the row.
cleanup = ExitStack()


@dataclass(frozen=True)
class Sides:
    """The ways to do one thing; a call of each takes ``steps`` steps."""

    ours: Side
    baselines: Mapping[str, Side]
    steps: int = 1


class Result(NamedTuple):
    """The median times of a row, with its fastest baseline."""

    name: str
    seconds: float
    baseline: str
    baseline_s: float

    @property
    def ratio(self) -> float:
        return self.seconds / self.baseline_s


_ROWS: dict[str, Callable[[], Sides]] = {}


def add_row(
    feature: str,
    make: Callable[..., Sides],
    *arguments: Any,
    sizes: Sequence[str] = SMALL_AND_LARGE,
) -> None:
    """Adds a row for each model, whose sides are ``make(size, *arguments)``."""
    for size in sizes:
        _ROWS[f"{feature}, {size}"] = partial(make, size, *arguments)


def arrays_of(size: str, dtype: DTypeLike = np.float32) -> dict[str, Array]:
    layers, width = MODELS[size]
    rng = np.random.default_rng(0)
    return {
        f"{kind}{layer}": (rng.standard_normal(shape, np.float32) * width**-0.5).astype(dtype)
        for layer in range(layers)
        for kind, shape in {"w": (width, width), "b": (width,)}.items()
    }


def repeated(step: Side, times: int = PERIOD) -> Side:
    def steps() -> None:
        for _ in range(times):
            step()

    return steps


def shared_folder() -> str:
    """A temporary folder for this row, which is the same on all ranks. Collective."""
    from mpi4py import MPI

    path: str = MPI.COMM_WORLD.bcast(cleanup.enter_context(TemporaryDirectory()))
    cleanup.callback(MPI.COMM_WORLD.Barrier)
    return path


def measure_rows(job: str, pattern: str, rounds: int, *, is_cpu: bool) -> list[Result]:
    """Times the rows whose names match. Collective."""
    clock = time.process_time if is_cpu else time.perf_counter
    results = []
    for row, make in _ROWS.items():
        if re.search(pattern, name := f"{job}, {row}"):
            with cleanup:
                results.append(_measure(name, make(), rounds, clock))
            gc.collect()
    return results


def _measure(name: str, sides: Sides, rounds: int, clock: Callable[[], float]) -> Result:
    ways = {OURS: sides.ours, **sides.baselines}
    once = in_turn_on_all_ranks(ways, 1, warm_ups=1, clock=clock)
    calls = max(1, int(_TURN_S / max(seconds for (seconds,) in once.values())))
    times = in_turn_on_all_ranks(ways, rounds, calls=calls, warm_ups=0, clock=clock)
    medians = {way: statistics.median(seconds) / sides.steps for way, seconds in times.items()}
    baseline = min(sides.baselines, key=medians.__getitem__)
    return Result(name, medians[OURS], baseline, medians[baseline])
