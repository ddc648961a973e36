"""``Batch``: the values and messages that take the steps of a compressed reduction together.

A codec encodes each chunk by itself. A message has a batch of consecutive chunks, each from a
multiple of 4 bytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from ..codecs import Codec
from ..communicator import Array
from ..topology import Atom

# A flat array of numpy, or a flat tensor on a device.
type Values = Any


@dataclass
class Batch:
    """Consecutive chunks of an atom. Messages are bytes on the host.

    Attributes:
        part: their elements in the whole buffer.
        lengths: the length of each chunk.
        buffers: these elements on each rank of this host, which get the result.
        values: this host's reduced values; None if it has no weight. It may be one of the buffers.
        messages: the encoded values of the hosts, by their number.
        result: the encoded result, if an owner sends one.
    """

    part: slice
    lengths: tuple[int, ...]
    buffers: Sequence[Values]
    values: Values | None = None
    messages: dict[int, Array] = field(default_factory=dict)
    result: Array | None = None

    def chunks(self, codec: Codec) -> Iterator[Batch]:
        """Each chunk as a batch of views."""
        start = 0
        for count, offset in zip(self.lengths, offsets_of(codec, self.lengths), strict=False):
            elements = slice(start, start + count)
            place = slice(offset, offset + codec.encoded_bytes(count))
            yield Batch(
                slice(self.part.start + elements.start, self.part.start + elements.stop),
                (count,),
                [buffer[elements] for buffer in self.buffers],
                None if self.values is None else self.values[elements],
                {host: message[place] for host, message in self.messages.items()},
                None if self.result is None else self.result[place],
            )
            start += count


@lru_cache(maxsize=4096)
def chunks_of(atom: Atom, first: int, stop: int, chunks: int) -> tuple[slice, tuple[int, ...]]:
    """``part`` and ``lengths`` of some chunks of an atom that is cut into ``chunks``."""
    parts = [atom.chunk(index, chunks) for index in range(first, stop)]
    lengths = tuple(part.stop - part.start for part in parts)
    return slice(parts[0].start, parts[-1].stop), lengths


def offsets_of(codec: Codec, lengths: Sequence[int]) -> list[int]:
    """Where each chunk begins in the message of a batch, and where that ends."""
    nbytes = {count: codec.encoded_bytes(count) for count in set(lengths)}
    offsets = [0]
    for count in lengths[:-1]:
        offsets.append(offsets[-1] + -(-nbytes[count] // 4) * 4)
    return [*offsets, offsets[-1] + nbytes[lengths[-1]]]
