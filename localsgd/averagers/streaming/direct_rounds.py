"""Direct rounds, for few hosts: each sends its compressed change to all others.

With a the anchor and C a codec, a host with the parameters x does this:

    sends   s = C(x - a)      a' = outer step from a to a + mean of all s      x = a' + (x - a - s)

So it keeps what it has not sent in its parameters, and trains on with it. Compared with
``compressed_rounds.py``, a round takes one latency instead of two, its result is not rounded again,
and there are no buffers of errors. Hosts differ after a round, and n of them send n / 2 times the
bytes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from localsgd.comm.codecs import Changes, Codec, Way
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.core.options.compressed_rounds import require_equal
from localsgd.core.options.outer_steps import OuterSteps, start_of
from localsgd.outer import ANCHOR, Anchor
from localsgd.store import Flat, Kept


class DirectRounds:
    """Takes the place of ``CompressedRounds``; its only array is the outer steps' anchor."""

    acts = False

    def __init__(self, codec: Codec, outer: OuterSteps, comm: Communicator) -> None:
        self._codec, self._outer, self._comm = codec, outer, comm
        self.kept = Kept(comm)

    def begin(self, buffers: Sequence[Flat], *, are_equal: bool = False) -> None:
        """Checks the buffers before their values become the anchor. Collective."""
        compares = not (are_equal or self._outer.kept.is_loaded)
        require_equal(buffers, self._codec, self._comm, compares=compares)

    def use(self, codec: Codec) -> None:
        """Replaces the codec; what the former one has not sent is sent later."""
        self._codec = codec

    def codecs(self, buffers: Sequence[Flat]) -> list[Exchange]:
        """The codec of every buffer in a round."""
        held = (self._outer.held(index, buffer, None) for index, buffer in enumerate(buffers))
        return [Exchange(self._codec, parts.anchors) for parts in held]

    def settle(self, buffers: Sequence[Flat], *, initial: bool = False) -> None:
        """There is nothing to record."""


class Exchange:
    """The codec of one round for one buffer, with the anchors of the parts that this rank holds."""

    is_direct, is_relative, is_divided = True, False, False

    def __init__(self, codec: Codec, anchors: Mapping[int, Anchor]) -> None:
        self.name = f"{codec.name}, direct"
        self.codec, self._anchors = codec, anchors

    def encoded_bytes(self, count: int) -> int:
        return self.codec.encoded_bytes(count)

    def changes(self, part: slice) -> Changes:
        start = start_of(part, self._anchors)
        anchor = self._anchors[start].arrays[ANCHOR][part.start - start : part.stop - start]
        return Changes(anchor, {})

    def at(self, part: slice, way: Way) -> Codec:
        return _Difference(self.name, self.codec, self.changes(part).base)


@dataclass
class _Difference:
    """Encodes how far values are from an anchor."""

    name: str
    codec: Codec
    anchor: Array

    def encoded_bytes(self, count: int) -> int:
        return self.codec.encoded_bytes(count)

    def encode(self, values: Array, message: Array) -> None:
        self.codec.encode(np.subtract(values, self.anchor, dtype=work_dtype(values.dtype)), message)

    def decode(self, message: Array, values: Array) -> None:
        self.codec.decode(message, values)
        values += self.anchor
