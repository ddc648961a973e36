"""Rows that time a round of an averager on plain arrays."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from benchmarks.features.by_hand import WORLD, MakeRound, low_rank, mean, means, on_packed
from benchmarks.features.rows import Array, Side, Sides, arrays_of
from localsgd import LowRankAverager, ModelAverager, every

_LOW_RANK = 2


def plain_round(size: str) -> Sides:
    arrays = arrays_of(size)
    ours = partial(ModelAverager(every(1)).average_parameters, arrays)
    return Sides(ours, means(arrays_of(size).values()))


def round_with(
    size: str, options: Callable[[], Mapping[str, Any]], by_hand: MakeRound, dtype: DTypeLike = "f4"
) -> Sides:
    """A round of a ``ModelAverager`` with these options."""
    arrays = arrays_of(size, dtype)
    averager = ModelAverager(every(1), **options())
    averager.begin(arrays)
    ours = _after_change(arrays.values(), partial(averager.average_parameters, arrays))
    others = arrays_of(size, dtype).values()
    return Sides(ours, {"by hand": _after_change(others, on_packed(others, by_hand))})


def low_rank_round(size: str) -> Sides:
    arrays = arrays_of(size)
    averager = LowRankAverager(every(1), _LOW_RANK)
    averager.begin(arrays)
    ours = _after_change(arrays.values(), partial(averager.average_parameters, arrays))
    others = arrays_of(size).values()
    parts = [
        low_rank(array, _LOW_RANK) if array.ndim == 2 else partial(mean, array) for array in others
    ]
    return Sides(ours, {"by hand": _after_change(others, lambda: [part() for part in parts])})


def _after_change(arrays: Iterable[Array], take_round: Side) -> Side:
    """Changes each array's first row before a round, since zeros are faster to compress."""
    rng = np.random.default_rng(WORLD.rank)
    rows = [np.atleast_2d(array)[0] for array in arrays]
    pairs = [(row, rng.normal(0, 1e-3, row.size).astype(row.dtype)) for row in rows]

    def change_and_average() -> None:
        for row, change in pairs:
            row += change
        take_round()

    return change_and_average
