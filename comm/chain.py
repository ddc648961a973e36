"""``Chain``: separate arrays that one reduction treats as a single buffer."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from .transport import Array


class Chain:
    """Arrays of one dtype in sequence, each in row-major order; they must not overlap.

    A strided array is copied, and gets its new values at the end of a ``with`` block.

    Attributes:
        arrays: the arrays, one-dimensional and contiguous.
        sizes: their lengths.
    """

    def __init__(self, arrays: Iterable[Array]) -> None:
        self.arrays: list[Array] = []
        self._copies: list[tuple[Array, Array]] = []
        for array in arrays:
            dense = array
            if not array.flags.carray:
                dense = array.copy()
                self._copies.append((array, dense))
            self.arrays.append(dense.ravel())
        self.sizes = tuple(map(len, self.arrays))
        self.size = sum(self.sizes)
        self.dtype = self.arrays[0].dtype
        self.itemsize = self.dtype.itemsize
        self.nbytes = self.size * self.itemsize

    def __enter__(self) -> Chain:
        return self

    def __exit__(self, *error: object) -> None:
        for array, dense in self._copies:
            array[...] = dense

    def joined(self) -> Array:
        """A copy of all elements, shape ``(size,)``."""
        return np.concatenate(self.arrays)

    def write(self, values: Array) -> None:
        """Sets all elements from an array of shape ``(size,)``."""
        start = 0
        for array in self.arrays:
            stop = start + len(array)
            array[...] = values[start:stop]
            start = stop
