"""The dtypes, operations and buffers that reductions support, and tests of numbers."""

from __future__ import annotations

import math
import operator
from typing import Any, Literal, SupportsIndex, get_args

import ml_dtypes
import numpy as np
from numpy.typing import DTypeLike, NDArray

from .transport import Array

type Op = Literal["mean", "sum", "max", "min"]

FLOATS = tuple(np.dtype(t) for t in (np.float16, ml_dtypes.bfloat16, np.float32, np.float64))
INTEGERS = tuple(
    np.dtype(t)
    for t in (np.int8, np.int16, np.int32, np.int64, np.uint8, np.uint16, np.uint32, np.uint64)
)
DTYPES = FLOATS + INTEGERS
_KNOWN = frozenset(DTYPES)
# The exponent bits of half precisions. Only NaN and infinity have all of them set, and testing that
# is faster than numpy's isfinite.
_EXPONENTS = {FLOATS[0]: 0x7C00, FLOATS[1]: 0x7F80}
# Elements of a block, which fits the cache.
_BLOCK = 1 << 16
OPS: tuple[Op, ...] = get_args(Op.__value__)


def work_dtype(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """The dtype in which values of ``dtype`` are reduced: float32 for half precisions."""
    return np.dtype(np.float32) if dtype.itemsize == 2 and dtype in FLOATS else dtype


def all_finite(values: Array) -> bool:
    """Whether every number of a block, shape ``(n,)``, is finite."""
    exponent = _EXPONENTS.get(values.dtype)
    if exponent is not None:
        return not values.size or int((values.view(np.uint16) & exponent).max()) < exponent
    # Counting starts faster than the reduction in ``all()``.
    return int(np.count_nonzero(np.isfinite(values))) == values.size


def not_finite(values: Array) -> tuple[int, int]:
    """How many values are not finite, and the index of the first; 0 if there is none."""
    count = first = 0
    for start in range(0, values.size, _BLOCK):
        block = values[start : start + _BLOCK]
        if not all_finite(block):
            places = np.flatnonzero(~np.isfinite(block))
            first = first if count else start + int(places[0])
            count += places.size
    return count, first


def is_power_of_two(number: float) -> bool:
    """Whether multiplying by 1 / number gives the same bits as dividing by it."""
    return math.frexp(number)[0] == 0.5


def buffer_dtype(dtype: DTypeLike) -> np.dtype[Any]:
    """The dtype, if reductions support it."""
    kind = np.dtype(dtype)
    if kind not in DTYPES:
        names = ", ".join(known.name for known in DTYPES)
        raise TypeError(f"dtype must be one of {names}, got {dtype!r}")
    return kind


def require_buffer(name: str, array: Array, *, writeable: bool = True) -> None:
    """Requires a one-dimensional contiguous array of numbers."""
    if not isinstance(array, np.ndarray):
        raise TypeError(f"{name} must be a numpy array, got {type(array).__name__}")
    if array.dtype not in _KNOWN:
        buffer_dtype(array.dtype)
    if array.ndim != 1 or not array.flags.c_contiguous:
        raise ValueError(
            f"{name} must be one-dimensional and contiguous, got shape {array.shape} "
            f"with strides {array.strides}"
        )
    if writeable and not array.flags.writeable:
        raise ValueError(f"{name} must be writeable, got a read-only array")


def require_integer(name: str, value: SupportsIndex) -> int:
    """The value as a Python integer; raises TypeError for booleans and floats."""
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(f"{name} must be an integer, got {value!r}")
    return operator.index(value)


def whole_number(name: str, value: SupportsIndex, *, at_least: int) -> int:
    """Requires an integer of at least ``at_least``; returns it as a Python integer."""
    number = require_integer(name, value)
    if number < at_least:
        raise ValueError(f"{name} must be at least {at_least}, got {value}")
    return number


def as_bytes(array: Array) -> NDArray[np.uint8]:
    """The memory of a contiguous array as bytes, shape ``(array.nbytes,)``, without a copy."""
    return array.view(np.uint8).reshape(-1)


def address_of(array: NDArray[Any]) -> int:
    """The address of an array's first element."""
    return int(array.__array_interface__["data"][0])
