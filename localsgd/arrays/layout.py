"""``Layout``: where each named array is in a flat buffer.

Arrays follow each other in the order of their names, without padding.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from math import prod
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from localsgd.comm.communicator import Array, address_of

DTYPES: tuple[np.dtype[Any], ...] = tuple(
    np.dtype(kind) for kind in (np.float16, ml_dtypes.bfloat16, np.float32, np.float64)
)
_LEAVE_OUT = ": leave it out if it is a counter or an index, or else convert it with astype(float)"
# For the arrays of other libraries, by the name of the package.
_REMEDIES = {
    "torch": ": for tensors, use localsgd.torch",
    "jax": ": JAX's arrays cannot change in place, so use localsgd.jax",
    "cupy": ": pass a copy from cupy.asnumpy(array), and write it back with array.set(copy)",
}


@dataclass(frozen=True)
class Layout:
    """Names, shapes and the common dtype of arrays that are stored one after the other."""

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    dtype: np.dtype[Any]

    @classmethod
    def of(cls, params: Mapping[str, NDArray[Any]]) -> Layout:
        """The layout of arrays that ``check_parameters`` has accepted."""
        arrays = tuple(params.values())
        return cls(tuple(params), tuple(a.shape for a in arrays), arrays[0].dtype)

    @cached_property
    def parts(self) -> Mapping[str, slice]:
        """The slice of a flat buffer that belongs to each name."""
        ends = list(accumulate((prod(shape) for shape in self.shapes), initial=0))
        return {
            name: slice(start, stop)
            for name, start, stop in zip(self.names, ends, ends[1:], strict=False)
        }

    @cached_property
    def sizes(self) -> tuple[int, ...]:
        """The number of elements of each array."""
        return tuple(map(prod, self.shapes))

    @cached_property
    def numbers(self) -> Mapping[str, int]:
        """The position of each name in the order, from 0."""
        return {name: number for number, name in enumerate(self.names)}

    def views(self, flat: Array) -> dict[str, Array]:
        """The arrays as shaped views of ``flat``, which has shape ``(count,)``."""
        return {
            name: flat[part].reshape(shape)
            for (name, part), shape in zip(self.parts.items(), self.shapes, strict=True)
        }

    @cached_property
    def count(self) -> int:
        """The number of elements in a buffer of this layout."""
        return sum(prod(shape) for shape in self.shapes)

    def lines(self) -> list[str]:
        """One line per parameter, for messages and for comparison between ranks."""
        return [
            f"parameter {name!r} {self.dtype.name}{list(shape)}"
            for name, shape in zip(self.names, self.shapes, strict=True)
        ]


def check_parameters(params: Mapping[str, Any]) -> None:
    """Raises unless these are float arrays of one dtype that do not overlap."""
    if not params:
        raise ValueError("params must hold at least one parameter, got none")
    for name, array in params.items():
        check_array(name, array)
    # Copying would untie them.
    check_distinct(params.items())
    first, *others = params.items()
    for name, array in others:
        if array.dtype != first[1].dtype:
            raise ValueError(
                f"parameters of one arena must have one dtype, got {first[0]!r} {first[1].dtype} "
                f"and {name!r} {array.dtype}: make an arena for each dtype, with "
                "distinct names"
            )


def check_array(name: str, array: object) -> None:
    """Raises TypeError unless this is a numpy array of floats."""
    if not isinstance(array, np.ndarray) or isinstance(array, np.ma.MaskedArray):
        raise TypeError(
            f"parameter {name!r} must be a plain numpy array, got {_kind(array)}{_remedy(array)}"
        )
    if array.dtype not in DTYPES:
        choices = ", ".join(dtype.name for dtype in DTYPES)
        remedy = _LEAVE_OUT if array.dtype.kind in "biu" else ""
        raise TypeError(f"parameter {name!r} must be one of {choices}, got {array.dtype}{remedy}")


def _remedy(value: object) -> str:
    if isinstance(value, float | int | np.generic):
        remedy = ": a number cannot change in place, so keep it in an array such as np.zeros(1)"
        is_integer = isinstance(value, int | np.integer)
        return f"{remedy}, or leave it out if it is a counter" if is_integer else remedy
    for package, remedy in _REMEDIES.items():
        if type(value).__module__.startswith(package):
            return remedy
    return ""


def check_distinct(items: Iterable[tuple[str, NDArray[Any]]]) -> None:
    """Compares arrays that are adjacent in memory, which finds equal and overlapping ones."""
    filled = [(name, array) for name, array in items if array.size]
    filled.sort(key=lambda item: (byte_range(item[1]).start, item[0]))
    for (one, first), (other, second) in pairwise(filled):
        if np.shares_memory(first, second):
            raise ValueError(
                f"parameters must not overlap in memory, got {one!r} and {other!r} on the same "
                "bytes"
            )


def byte_range(array: NDArray[Any]) -> range:
    """The addresses from an array's lowest byte to its highest."""
    start = address_of(array)
    if array.flags.forc:
        return range(start, start + array.nbytes)
    spans = [step * (extent - 1) for step, extent in zip(array.strides, array.shape, strict=True)]
    start += sum(span for span in spans if span < 0)
    return range(start, start + sum(map(abs, spans)) + array.itemsize)


def _kind(value: object) -> str:
    return f"a {type(value).__name__}"
