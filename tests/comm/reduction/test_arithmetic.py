"""The mean has the bits of its formula, in the kernels and in numpy."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from localsgd.comm import Op
from localsgd.comm.reduction import Scratch
from support.oracle import same_bits, shifted_mean, some_values

pytestmark = [pytest.mark.main, pytest.mark.usefixtures("arithmetic")]

COUNT = 5_003
WEIGHTS: dict[str, list[float]] = {
    "two equal": [1.0, 1.0],
    "three equal": [1.0, 1.0, 1.0],
    "seven": [0.1, 0.7, 0.3, 0.9, 0.2, 0.5, 0.6],
    "seventeen": [1.0] * 17,
    "some zero": [0.0, 0.25, 0.0, 0.75, 0.5],
}


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_mean_has_the_bits_of_the_formula(dtype: Any) -> None:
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


def test_opposite_values_near_the_maximum_overflow_as_documented() -> None:
    top = np.full(4, np.finfo(np.float32).max, np.float32)
    with np.errstate(over="ignore"):
        mean = Scratch().combine("mean", [top, -top], [1.0, 1.0])
    assert np.isinf(mean).all()
