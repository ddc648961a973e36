"""The chunks of a ``LongPlan``, their memory in transit, and how they are cut into messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np

from ..communicator import Array
from .arithmetic import gather

# Smaller arrays are packed, since a copy takes less time than a message and a call for each.
SMALL_ARRAY_BYTES = 64 << 10


class Part(NamedTuple):
    """The elements that a chunk has of an atom, with the atom's number, holders and owner."""

    atom: int
    start: int
    length: int
    holders: Sequence[int]
    owner: int


class Chunk(NamedTuple):
    """The parts that a rank reduces over all hosts, and those whose results it receives."""

    owned: list[Part]
    lent: list[Part]


def cut_along_arrays(sizes: Sequence[int], itemsize: int, longest: int) -> list[slice]:
    """Cuts arrays into pieces of at most ``longest`` elements, and joins consecutive small ones."""
    cuts: list[slice] = []
    is_in_run = False
    for first, end in pairwise(accumulate(sizes, initial=0)):
        for start in range(first, end, longest):
            stop = min(start + longest, end)
            is_small = (stop - start) * itemsize < SMALL_ARRAY_BYTES
            if is_small and is_in_run and stop - cuts[-1].start <= longest:
                cuts[-1] = slice(cuts[-1].start, stop)
            else:
                cuts.append(slice(start, stop))
            is_in_run = is_small
    return cuts


class Transit:
    """One chunk in transit.

    Attributes:
        own_sums: for each owned part, this host's sum as consecutive arrays, if it was sent.
        sums: for each owned part, the sums of the other hosts.
        results: those of the other parts.
    """

    def __init__(self, spare: list[Array], buffer_bytes: int) -> None:
        """It borrows buffers from ``spare``, each of which must hold the longest part."""
        self._spare = spare
        self._buffer_bytes = buffer_bytes
        self._buffers: list[Array] = []
        self.own_sums: list[list[Array]] = []
        self.sums: list[list[Array]] = []
        self.results: list[Array] = []

    def take(self, length: int, dtype: np.dtype[Any]) -> Array:
        """Memory for a part, until ``release``."""
        buffer = self._spare.pop() if self._spare else None
        if buffer is None or buffer.size < self._buffer_bytes:
            buffer = np.empty(self._buffer_bytes, np.uint8)
        self._buffers.append(buffer)
        return buffer[: length * dtype.itemsize].view(dtype)

    def release(self) -> None:
        self._spare += self._buffers

    def joined(self, arrays: Sequence[Array]) -> Array:
        """The consecutive arrays of a part as one; it is a copy if there are several."""
        if len(arrays) == 1:
            return arrays[0]
        copy = self.take(sum(map(len, arrays)), arrays[0].dtype)
        gather(arrays, [copy])
        return copy

    def messages(self, arrays: Sequence[Array], most_bytes: int) -> list[Array]:
        """The bytes of a part's consecutive arrays, in messages of ``most_bytes`` and a rest.

        A message is a view if it lies within one array, and otherwise a copy.
        """
        if len(arrays) == 1:
            data = arrays[0].view(np.uint8)
            return [data[start : start + most_bytes] for start in range(0, data.size, most_bytes)]
        dtype = arrays[0].dtype
        free = None
        messages = []
        for views in _runs(arrays, most_bytes // dtype.itemsize):
            message = views[0]
            if len(views) > 1:
                if free is None:
                    free = self.take(sum(map(len, arrays)), dtype)
                length = sum(map(len, views))
                message = free[:length]
                free = free[length:]
                gather(views, [message])
            messages.append(message.view(np.uint8))
        return messages


def _runs(arrays: Sequence[Array], length: int) -> Iterator[list[Array]]:
    """Views of the first ``length`` elements, of the next ones, and so on."""
    views: list[Array] = []
    missing = length
    for array in arrays:
        while len(array) >= missing:
            yield [*views, array[:missing]]
            array = array[missing:]
            views = []
            missing = length
        if len(array):
            views.append(array)
            missing -= len(array)
    if views:
        yield views
