"""``SmallReduction``: a reduction whose values hosts exchange together with their headers.

That saves two messages. Each host reduces its own values first, and then every rank those of all
hosts. The order of summation, and so the bits, are those of any other reduction. Most of the time
goes to Python, so an object keeps its views for later calls.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from ..contract import Array, Op
from ..dtypes import all_finite
from ..meeting import Board, Handshake, Header
from ..topology import Topology
from .one_host import Job, Scratch, write


class SmallReduction:
    """One rank's part in the reductions of arrays with certain sizes and one dtype."""

    def __init__(
        self,
        board: Board,
        handshake: Handshake,
        scratch: Scratch,
        topology: Topology,
        rank: int,
        sizes: tuple[int, ...],
        dtype: np.dtype[Any],
    ) -> None:
        self._handshake = handshake
        self._scratch = scratch
        self._host_sizes = [float(len(ranks)) for ranks in topology.hosts]
        places = [slice(*ends) for ends in pairwise(accumulate(sizes, initial=0))]
        me = board.ranks.index(rank)
        # For each slot of the board: the values of this host's ranks, and this rank's by array.
        self._parts = [board.data(slot, dtype, sum(sizes)) for slot in range(2)]
        self._inputs = [[parts[me][place] for place in places] for parts in self._parts]
        self._result = scratch.result(sum(sizes), dtype)
        self._outputs = [self._result[place] for place in places]

    def run(self, call: Header, job: Job, arrays: Sequence[Array]) -> bool:
        """Enters the collective, and reduces flat arrays in place.

        There must be no codec, and all weights must be equal.

        Returns:
            Whether the result is finite, if it must be.
        """
        op = job.op
        assert op is not None
        handshake = self._handshake
        result = self._result
        slot = (handshake.sequence + 1) % 2
        parts = self._parts[slot]
        for index, view in enumerate(self._inputs[slot]):
            view[...] = arrays[index]
        # Overflow and NaN in the user's data are no reason for a warning.
        with np.errstate(all="ignore"):
            self._combine_hosts(call, op, parts)
            is_finite = not job.finite or all_finite(result)
            is_plain = is_finite and not job.mix and job.codec is None
            for index, view in enumerate(self._outputs):
                if is_plain:
                    arrays[index][...] = view
                else:
                    write(view, [arrays[index]], job)
        return is_finite

    def _combine_hosts(self, call: Header, op: Op, parts: Sequence[Array]) -> None:
        def of_this_host() -> Array:
            if len(parts) == 1:
                return parts[0]
            return self._scratch.combine(op, parts, [1.0] * len(parts))

        self._handshake.enter(call, of_this_host)
        of_hosts = [offer.view(self._result.dtype) for offer in self._handshake.offers]
        self._scratch.combine(op, of_hosts, self._host_sizes, self._result)
