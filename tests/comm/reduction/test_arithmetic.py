"""The compiled mean and numpy's give the same bits, and both those of the formula."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from localsgd.comm import Op
from localsgd.comm.reduction import Scratch
from localsgd.comm.reduction.mean_loop import compiled_mean
from support.marked import long
from support.oracle import same_bits, shifted_mean, some_values

pytestmark = pytest.mark.main

COUNT = 5_003
WEIGHTS: dict[str, list[float]] = {
    "two equal": [1.0, 1.0],
    "three equal": [1.0, 1.0, 1.0],
    "seven": [0.1, 0.7, 0.3, 0.9, 0.2, 0.5, 0.6],
    "some zero": [0.0, 0.25, 0.0, 0.75, 0.5],
}


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_numpy_gives_the_bits_of_the_formula(dtype: Any) -> None:
    for weights in WEIGHTS.values():
        parts = [some_values(rank, COUNT, dtype) for rank in range(len(weights))]
        assert same_bits(Scratch().combine("mean", parts, weights), shifted_mean(parts, weights))


@pytest.mark.parametrize("op", ["mean", "sum"])
def test_result_may_be_written_over_every_part(op: Op) -> None:
    for over in range(3):
        parts = [some_values(rank, COUNT, np.float32) for rank in range(3)]
        expected = (
            shifted_mean(parts, [1.0] * 3) if op == "mean" else parts[0] + parts[1] + parts[2]
        )
        assert Scratch().combine(op, parts, [1.0] * 3, parts[over]) is parts[over]
        assert same_bits(parts[over], expected)


@pytest.mark.parametrize(
    ("weights", "dtype"),
    [
        ([1.0] * 3, np.float32),
        ([0.5, 0.25, 0.25], np.float64),
        (WEIGHTS["some zero"], np.float32),
        *long(([1.0] * 16, np.float32), ([1.0] * 17, np.float64)),
        *long(*((WEIGHTS["seven"], dtype) for dtype in (np.float32, np.float64))),
    ],
)
def test_a_compiled_loop_gives_all_parts_the_mean(weights: list[float], dtype: Any) -> None:
    """For up to 16 parts, and no weight of 0."""
    parts = [some_values(rank, COUNT, dtype) for rank in range(len(weights))]
    expected = shifted_mean(parts, weights)
    loop = compiled_mean(np.dtype(dtype), weights)
    assert (loop is not None) == (len(weights) <= 16 and min(weights) > 0)
    if loop is not None:
        assert loop(slice(0, COUNT), parts)
        assert all(same_bits(part, expected) for part in parts)


def test_opposite_values_near_the_maximum_overflow_as_documented() -> None:
    top = np.full(4, np.finfo(np.float32).max, np.float32)
    with np.errstate(over="ignore"):
        mean = Scratch().combine("mean", [top, -top], [1.0, 1.0])
    assert np.isinf(mean).all()
