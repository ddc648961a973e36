"""``Transfers``: the messages of a compressed reduction between hosts.

A codec encodes each chunk by itself. A message has a batch of consecutive chunks, each from a
multiple of 4 bytes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from ..codecs import Codec, PlacedCodec, Way, at
from ..communicator import Array
from ..topology import Atom
from .pipeline import Pipeline, Stage


class Batch(NamedTuple):
    """Consecutive chunks of an atom: their elements in the buffer, and the length of each."""

    part: slice
    lengths: tuple[int, ...]


@lru_cache(maxsize=4096)
def batch_of(atom: Atom, first: int, stop: int, chunks: int) -> Batch:
    """The chunks from ``first`` to before ``stop``, of an atom that is cut into ``chunks``."""
    parts = [atom.chunk(index, chunks) for index in range(first, stop)]
    return Batch(slice(parts[0].start, parts[-1].stop), tuple(it.stop - it.start for it in parts))


def offsets_of(codec: Codec | PlacedCodec, lengths: Sequence[int]) -> list[int]:
    """Where each chunk begins in the message of a batch, and where that ends."""
    nbytes = {count: codec.encoded_bytes(count) for count in set(lengths)}
    found = [0]
    for count in lengths[:-1]:
        found.append(found[-1] + -(-nbytes[count] // 4) * 4)
    return [*found, found[-1] + nbytes[lengths[-1]]]


class Transfers:
    """The messages that one pass sends and receives, by purpose and batch."""

    def __init__(
        self,
        pipeline: Pipeline,
        dtype: np.dtype[Any],
        wide: np.dtype[Any],
        codec: Codec | PlacedCodec,
        spare: list[Array],
    ) -> None:
        """Results are decoded to ``dtype``, and the values of hosts to ``wide``.

        ``spare`` is memory for messages. The page faults of new memory take as long as a codec.
        """
        self._spare = spare
        self._pipeline = pipeline
        self._dtypes = {"result": dtype, "values": wide}
        self._codec = codec
        self._received: dict[tuple[Stage, int, int], Array] = {}

    def empty_message(self, batch: Batch) -> Array:
        nbytes = offsets_of(self._codec, batch.lengths)[-1]
        if self._spare and (memory := self._spare.pop()).size >= nbytes:
            return memory[:nbytes]
        # The messages of a round differ by a few bytes.
        return np.zeros(nbytes + nbytes // 64, np.uint8)[:nbytes]

    def recycle(self, messages: Iterable[Array | None]) -> None:
        """Takes back messages that have been transferred, and that nothing reads any more."""
        self._spare += [it.base for it in messages if it is not None and it.base is not None]

    def encoded(self, values: Array, batch: Batch, way: Way) -> Array:
        """Encodes the values of a batch."""
        message = self.empty_message(batch)
        for chunk, elements, place in self.chunks(batch):
            at(self._codec, chunk.part, way).encode(values[elements], message[place])
        return message

    def decoded(self, message: Array, batch: Batch, way: Way) -> Array:
        """Decodes a message of ``encoded``."""
        values = np.empty(batch.part.stop - batch.part.start, self._dtypes[way])
        for chunk, elements, place in self.chunks(batch):
            at(self._codec, chunk.part, way).decode(message[place], values[elements])
        return values

    def chunks(self, batch: Batch) -> Iterator[tuple[Batch, slice, slice]]:
        """Each chunk as a batch, with its elements in this one, and its bytes in the message."""
        start, offset = 0, 0
        for count in batch.lengths:
            begin, nbytes = batch.part.start + start, self._codec.encoded_bytes(count)
            chunk = Batch(slice(begin, begin + count), (count,))
            yield chunk, slice(start, start + count), slice(offset, offset + nbytes)
            start, offset = start + count, offset + -(-nbytes // 4) * 4

    def send(self, message: Array, dests: Iterable[int], tag: int, index: int) -> None:
        """Starts sending for batch ``index``; the message must not change until its next step."""
        self._pipeline.start(tag, index, (), [(message, dest) for dest in dests])

    def receive(
        self, batch: Batch, sources: Iterable[int], tag: int, index: int, atom: int
    ) -> None:
        """Starts receiving a batch from each of the sources."""
        receives = [(self.empty_message(batch), source) for source in sources]
        self._pipeline.start(tag, index, receives, ())
        for message, source in receives:
            self._received[(tag, index), atom, source] = message

    def take(self, tag: int, index: int, atom: int, source: int) -> Array:
        """The message that was received for an atom, once its batch is done."""
        return self._received.pop(((tag, index), atom, source))
