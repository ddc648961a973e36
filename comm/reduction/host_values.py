"""How a ``LongPlan`` reads and writes the values of this host.

The ranks of a host work in each other's shared memory (``SharedValues``). A rank that is alone on
its host works in the program's arrays (``OwnValues``).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from ..communicator import Array
from .arithmetic import Arithmetic, gather
from .chunks import SMALL_ARRAY_BYTES, Part, Transit
from .pairs import Pair
from .plan import fetch, stage
from .windows import Window


class Weighing(NamedTuple):
    """What follows from the weights of all ranks; ranks and hosts without a weight are left out.

    Attributes:
        sources, weights: the places of this host's ranks, and their weights.
        senders: the other hosts, each with the dtype of its sums.
        position: of this host's weight in ``host_weights``.
        pairs: the order in which the hosts' sums are reduced; empty for all at once.
    """

    sources: list[int]
    weights: list[float]
    senders: list[tuple[int, np.dtype[Any]]]
    host_weights: list[float]
    position: int
    pairs: Sequence[Pair]

    def terms(self, others: Sequence[Array], own: Array) -> list[Array]:
        """The sums of the other hosts, and in its place that of this host."""
        return [*others[: self.position], own, *others[self.position :]]


class HostValues(Protocol):
    """The values of a host's ranks in one reduction."""

    def stage(self, window: Window) -> None:
        """Makes this rank's values of a window available to the others."""

    def fetch(self, window: Window) -> None:
        """Copies the results of a window to this rank's arrays, unless they are there already."""

    def views(self, part: Part) -> list[Array]:
        """This rank's values, as consecutive arrays."""

    def sum(self, part: Part, weighing: Weighing, transit: Transit) -> list[Array]:
        """The sum of a host that has a weight, as consecutive arrays."""

    def reduce(self, part: Part, weighing: Weighing, own: list[Array], other: Array) -> bool:
        """As ``write``, for the reduction of this host's ``sum`` and that of the other host."""

    def write(self, part: Part, result: Array) -> bool:
        """Writes a result for the host's ranks; returns whether it is finite, if it must be."""


class SharedValues:
    """``HostValues`` of several ranks."""

    def __init__(
        self,
        arrays: Sequence[Array],
        buffers: Sequence[Array],
        place: int,
        sum_dtype: np.dtype[Any],
        arithmetic: Arithmetic,
    ) -> None:
        """
        Args:
            arrays: those from which this rank stages its values.
            buffers: the shared buffers or the blocks of the ranks; this rank's is at ``place``.
        """
        self._arrays = arrays
        self._buffers = buffers
        self._place = place
        self._sum_dtype = sum_dtype
        self._arithmetic = arithmetic
        self._shifts: Sequence[int] = ()

    def stage(self, window: Window) -> None:
        self._shifts = window.shifts
        stage(window.staged, self._arrays, self._buffers[self._place])

    def fetch(self, window: Window) -> None:
        fetch(window.staged, self._arrays, self._buffers[self._place])

    def _of_ranks(self, part: Part) -> list[Array]:
        start = part.start + self._shifts[part.atom]
        return [buffer[start : start + part.length] for buffer in self._buffers]

    def views(self, part: Part) -> list[Array]:
        return [self._of_ranks(part)[self._place]]

    def sum(self, part: Part, weighing: Weighing, transit: Transit) -> list[Array]:
        of_ranks = self._of_ranks(part)
        terms = [of_ranks[source] for source in weighing.sources]
        if len(terms) == 1 and terms[0].dtype == self._sum_dtype:
            return terms
        total = transit.take(part.length, self._sum_dtype)
        self._arithmetic.combine(terms, weighing.weights, total)
        return [total]

    def reduce(self, part: Part, weighing: Weighing, own: list[Array], other: Array) -> bool:
        terms = weighing.terms([other], own[0])
        return self._arithmetic.reduce_into(terms, weighing.host_weights, self._of_ranks(part))

    def write(self, part: Part, result: Array) -> bool:
        return self._arithmetic.write(result, self._of_ranks(part))


class OwnValues:
    """``HostValues`` of a single rank, which are its sum as well."""

    def __init__(
        self, arrays: Sequence[Array], starts: Sequence[int], arithmetic: Arithmetic
    ) -> None:
        """``starts`` has the position of each flat array in the buffer, and the buffer's end."""
        self._arrays = arrays
        self._starts = starts
        self._arithmetic = arithmetic

    def stage(self, window: Window) -> None:
        pass

    def fetch(self, window: Window) -> None:
        pass

    def views(self, part: Part) -> list[Array]:
        starts = self._starts
        stop = part.start + part.length
        first = bisect_right(starts, part.start) - 1
        if stop <= starts[first + 1]:
            return [self._arrays[first][part.start - starts[first] : stop - starts[first]]]
        end = bisect_left(starts, stop)
        views = list(self._arrays[first:end])
        views[-1] = views[-1][: stop - starts[end - 1]]
        views[0] = views[0][part.start - starts[first] :]
        return views

    def sum(self, part: Part, weighing: Weighing, transit: Transit) -> list[Array]:
        views = self.views(part)
        if len(views) > 1 and part.length * views[0].itemsize < len(views) * SMALL_ARRAY_BYTES:
            return [transit.joined(views)]
        return views

    def reduce(self, part: Part, weighing: Weighing, own: list[Array], other: Array) -> bool:
        is_finite = True
        start = 0
        for array in own:
            terms = weighing.terms([other[start : start + len(array)]], array)
            is_finite &= self._arithmetic.reduce_into(terms, weighing.host_weights, [array])
            start += len(array)
        views = self.views(part)
        if len(own) < len(views):
            # The result is in the copy of small arrays.
            gather(own, views)
        return is_finite

    def write(self, part: Part, result: Array) -> bool:
        return self._arithmetic.scatter(result, self.views(part))
