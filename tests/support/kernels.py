"""Chooses between the kernels and numpy, and makes values on which they could differ."""

import os

import numpy as np
import pytest

from localsgd.comm import native
from localsgd.comm.native.loading import usable_builds

SPECIAL = (0.0, -0.0, 1e-42, -1e-45, 1e-310, 3e38, -3e38, 1.7e308, np.inf, -np.inf, np.nan)


def require_kernels():
    """Skips the test on a machine that could not build them, but never in CI."""
    if native.why_missing:
        missing = pytest.fail if os.environ.get("LOCALSGD_REQUIRE_KERNELS") else pytest.skip
        missing(native.why_missing)


def builds():
    """The kernels for each width of vectors that this processor has."""
    require_kernels()
    return usable_builds()


def using(kernels, work):
    """The result of ``work()`` with these kernels; None stands for numpy."""
    with pytest.MonkeyPatch.context() as patch, np.errstate(all="ignore"):
        patch.setattr(native, "kernels", kernels)
        return work()


def assert_bits_of_numpy(work):
    """``work()`` returns arrays, whose bits must not depend on the kernels."""
    expected = [bits(array) for array in using(None, work)]
    for kernels in builds():
        found = [bits(array) for array in using(kernels, work)]
        assert len(found) == len(expected) > 0
        for index, (array, wanted) in enumerate(zip(found, expected, strict=True)):
            message = f"array {index} with vectors of {kernels.VECTOR_BITS} bits"
            np.testing.assert_array_equal(array, wanted, message)


def bits(array):
    """With one kind of NaN, since processors differ in which of two an operation returns."""
    integers = array.view(f"u{array.itemsize}").copy()
    if array.dtype.kind not in "iub":
        with np.errstate(all="ignore"):
            integers[np.isnan(array)] = 1 + np.array(np.inf, array.dtype).view(integers.dtype)
    return integers


def unaligned(random, values):
    """A copy that begins at any byte."""
    memory = np.empty(values.nbytes + 64, np.uint8)[random.integers(64) :]
    view = memory[: values.nbytes].view(values.dtype).reshape(values.shape)
    view[...] = values
    return view


def hard_values(random, count, dtype, special=SPECIAL):
    """Unaligned values of one of several kinds, often with a few special ones among them."""
    values = random.standard_normal(count)
    match random.integers(6):
        case 0:
            values *= 10.0 ** random.integers(-44, 37, count)
        case 1:
            values *= 10.0 ** random.choice([-44, -40, -38, -20, 20, 37])
        case 2:
            values = np.round(values * 4) / 4
    if count and random.integers(3):
        places = random.integers(count, size=random.choice([1, 5, count]))
        values[places] = random.choice(special[: random.integers(1, len(special) + 1)], places.size)
    with np.errstate(all="ignore"):
        return unaligned(random, values.astype(dtype))


def odd_length(random):
    """Often next to the end of a vector, a block or a strip."""
    if random.integers(2):
        return int(random.integers(1, 3000))
    return max(1, int(random.choice([1, 8, 16, 64, 256, 512, 1024]) + random.integers(-1, 2)))
