"""``Memory``: the operations of ``Passes`` that depend on where the values are."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from ..codecs import Codec
from ..communicator import Array
from ..dtypes import not_finite
from ..machine.cores import in_threads
from .batches import Values
from .one_host import Job, Scratch, update_where_finite, write


class Memory(Protocol):
    """The host's memory or a device's, for one reduction. All values have shape ``(n,)``."""

    def cast(self, values: Values, dtype: np.dtype[Any]) -> Values:
        """The values in this dtype; themselves if they have it."""

    def encode(
        self, codec: Codec, values: Values, lengths: Sequence[int], message: Array | None
    ) -> Array:
        """Fills and returns the message of chunks with these lengths.

        Without one, the result only serves this object's ``decode``, and need not reach the host.
        """

    def decode(
        self, codec: Codec, message: Array, lengths: Sequence[int], dtype: np.dtype[Any]
    ) -> Values:
        """The values of a message of ``encode``."""

    def reduce(
        self, terms: Sequence[Values], weights: Sequence[float], dtype: np.dtype[Any]
    ) -> Values:
        """The weighted mean, or the result of the reduction's other operation."""

    def update(self, part: slice, mean: Values) -> None:
        """Applies the reduction's update, such as an outer step, to a mean in place."""

    def write(self, result: Values, buffers: Sequence[Values]) -> None:
        """Gives a result to the buffers, as ``one_host.write`` does."""

    def not_finite(self, values: Values) -> tuple[int, int]:
        """How many values are NaN or infinite, and the position of the first."""

    def were_finite(self) -> bool:
        """Whether all written results were finite, if they must be."""


class Device(Protocol):
    """A device that has a rank's values.

    Attributes:
        values: the parts that the rank holds, one after the other.
    """

    values: Values

    def memory(self, job: Job) -> Memory:
        """Its operations for this reduction."""


class HostMemory:
    """``Memory`` for numpy's arrays. It takes one chunk at a time, which fits the cache."""

    def __init__(self, job: Job, scratch: Scratch) -> None:
        self._job = job
        self._scratch = scratch
        self._were_finite = True

    def cast(self, values: Array, dtype: np.dtype[Any]) -> Array:
        return values.astype(dtype, copy=False)

    def encode(
        self, codec: Codec, values: Array, lengths: Sequence[int], message: Array | None
    ) -> Array:
        if message is None:
            message = np.zeros(codec.encoded_bytes(values.size), np.uint8)
        codec.encode(values, message)
        return message

    def decode(
        self, codec: Codec, message: Array, lengths: Sequence[int], dtype: np.dtype[Any]
    ) -> Array:
        values = np.empty(sum(lengths), dtype)
        codec.decode(message, values)
        return values

    def reduce(
        self, terms: Sequence[Array], weights: Sequence[float], dtype: np.dtype[Any]
    ) -> Array:
        assert self._job.op is not None
        return self._scratch.combine(self._job.op, terms, weights, np.empty(terms[0].size, dtype))

    def update(self, part: slice, mean: Array) -> None:
        update_where_finite(self._job, part, mean)

    def write(self, result: Array, buffers: Sequence[Array]) -> None:
        self._were_finite &= write(result, buffers, self._job)

    def not_finite(self, values: Array) -> tuple[int, int]:
        if any(in_threads(lambda part: not_finite(values[part])[0], values.size)):
            return not_finite(values)
        return 0, 0

    def were_finite(self) -> bool:
        return self._were_finite
