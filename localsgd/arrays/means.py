"""The weighted mean of arrays that one process has, such as those of saved workers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import FLOATS, not_finite, work_dtype

# So many values are averaged at a time, so that intermediate results stay small.
_BLOCK = 1 << 16


def is_inexact(value: object) -> bool:
    """Whether it is an array of real or complex floating-point numbers."""
    return isinstance(value, np.ndarray) and (value.dtype in FLOATS or value.dtype.kind == "c")


def flat_reals(array: Array) -> Array:
    """The values in C order, shape ``(n,)``; a complex number gives two."""
    flat = np.asarray(array, order="C").reshape(-1)
    return flat.view(flat.real.dtype) if flat.dtype.kind == "c" else flat


def count_not_finite(value: object) -> int:
    """How many values of an array are NaN or infinite; 0 for anything else."""
    if not isinstance(value, np.ndarray) or not is_inexact(value):
        return 0
    return not_finite(flat_reals(value.ravel(order="K")))[0]


def flush_weights(weights: Sequence[float | None]) -> list[float]:
    """The weights of workers in a flush, which are equal unless any has samples."""
    return [weight or 0.0 for weight in weights] if any(weights) else [1.0] * len(weights)


def weighted_mean(arrays: Sequence[Array], weights: Sequence[float]) -> Array:
    """A new array; values that are equal in all keep their bits. Some weight must be positive."""
    given = [(flat_reals(array), it) for array, it in zip(arrays, weights, strict=True) if it]
    (first, first_weight), *others = given
    mean = np.empty(arrays[0].shape, arrays[0].dtype)
    dtype = work_dtype(first.dtype)
    for start in range(0, first.size, _BLOCK):
        block = slice(start, start + _BLOCK)
        wide = first[block].astype(dtype)
        total = first_weight
        for flat, weight in others:
            total += weight
            theirs = flat[block].astype(dtype)
            with np.errstate(invalid="ignore"):
                moved = (theirs - wide) / dtype.type(total / weight)
                # Adding would spoil the infinities of a mask, and the sign of a negative zero.
                wide = np.where((moved == 0) | (theirs == wide), wide, wide + moved)
        flat_reals(mean)[block] = wide
    return mean
