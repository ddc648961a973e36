"""The compiled mean that writes finite numbers alone: each as it would be one by one."""

from __future__ import annotations

import numpy as np
import pytest

from localsgd.comm.reduction.mean_loop import compiled_mean
from support.marked import long

pytestmark = pytest.mark.main

# No whole number of vectors.
COUNT = 2501


@pytest.mark.parametrize(
    ("count", "dtype"), [(3, np.float32), *long((2, np.float32), (2, np.float64))]
)
@pytest.mark.parametrize("bad", [[], [0], [1030, 1031], [5, COUNT - 1]], ids=str)
def test_parts_keep_their_own_numbers_where_the_mean_is_not_finite(
    bad: list[int], count: int, dtype: type
) -> None:
    random = np.random.default_rng(count)
    parts = [random.normal(size=COUNT).astype(dtype) for _ in range(count)]
    for number, place in enumerate(bad):
        parts[number % count][place] = [np.nan, np.inf][number % 2]
    before = [part.copy() for part in parts]
    shift = sum((before[0] - part for part in before[1:]), np.zeros(COUNT, dtype))
    expected = before[0] - shift / dtype(count)
    loop = compiled_mean(np.dtype(dtype), [1.0] * count, finite=True)
    assert loop is not None
    assert loop(slice(0, COUNT), parts) is not bool(bad)
    for part, own in zip(parts, before, strict=True):
        wanted = np.where(np.isfinite(expected), expected, own)
        assert part.tobytes() == wanted.tobytes()
