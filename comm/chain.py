"""``Chain``: separate arrays that one reduction treats as a single buffer."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate

import numpy as np

from .transport import Array


class Chain:
    """Contiguous one-dimensional arrays of one dtype, in sequence; they must not overlap."""

    def __init__(self, arrays: Sequence[Array]) -> None:
        self.arrays = arrays
        self.dtype = arrays[0].dtype
        self._starts = list(accumulate((array.size for array in arrays), initial=0))
        self.size = self._starts[-1]
        self.itemsize = self.dtype.itemsize
        self.nbytes = self.size * self.itemsize

    def joined(self) -> Array:
        """A copy of all elements, shape ``(size,)``."""
        return np.concatenate(self.arrays)

    def read(self, part: slice, into: Array) -> None:
        """Copies these elements into an array of their length."""
        for piece, place in self.pieces(part):
            into[place] = piece

    def write(self, part: slice, values: Array) -> None:
        """Sets these elements from an array of their length."""
        for piece, place in self.pieces(part):
            piece[...] = values[place]

    def pieces(self, part: slice) -> Iterator[tuple[Array, slice]]:
        """The views that make up a part, each with its place within the part."""
        index = bisect_right(self._starts, part.start) - 1
        position = part.start
        while position < part.stop:
            start = self._starts[index]
            stop = min(part.stop, self._starts[index + 1])
            piece = self.arrays[index][position - start : stop - start]
            yield piece, slice(position - part.start, stop - part.start)
            position = stop
            index += 1


@contextmanager
def chained(arrays: Sequence[Array]) -> Iterator[Chain]:
    """Arrays of any shape as a chain, in row-major order; strided ones are copied in and out."""
    dense = [array if array.flags.carray else array.copy() for array in arrays]
    try:
        yield Chain([array.reshape(-1) for array in dense])
    finally:
        for array, values in zip(arrays, dense, strict=True):
            if values is not array:
                array[...] = values
