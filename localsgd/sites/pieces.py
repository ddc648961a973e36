"""``Pieces``: how a model is divided into objects, and these into blocks that fit the cache."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from localsgd import outer
from localsgd.comm import Codec, codecs
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.machine.cores import LEAST_VALUES, in_threads
from localsgd.sites.records import Settings, Tensor

type Payload = bytes | memoryview
_SCALED = {it.__name__.lower(): it for it in (codecs.Int8, codecs.E3M0, codecs.TwoBit, codecs.Sign)}
# Their steps work on single numbers, which all processors round alike.
_OUTER = {it.__name__: it for it in (outer.SGD, outer.Adam, outer.Adagrad, outer.Yogi)}


def codec_named(name: str) -> Codec:
    """The codec with this name; a run must be readable without its program."""
    if name in ("float32", "float16", "bfloat16"):
        return codecs.Cast(name)
    found = re.fullmatch(r"(\w+)\((\d{1,5})\)", name)
    if found is None or found[1] not in _SCALED:
        raise ValueError(
            "compress must be None, or Int8(), E3M0(), TwoBit(), Sign(), FLOAT16 or BFLOAT16 of "
            f"localsgd.codecs, got {name}"
        )
    made: Codec = _SCALED[found[1]](int(found[2]))
    return made


def outer_named(words: str) -> outer.OuterOptimizer:
    """The outer optimizer with this ``repr``."""
    try:
        name, arguments = words.removeprefix("outer.").removesuffix(")").split("(")
        pairs = (argument.split("=") for argument in arguments.split(", "))
        numbers = {key: json.loads(text.lower().replace("none", "null")) for key, text in pairs}
        made: outer.OuterOptimizer = _OUTER[name](**numbers)
    except (KeyError, TypeError, ValueError):
        raise ValueError(
            f"outer must be SGD, Adam, Adagrad or Yogi of localsgd.outer, got {words}"
        ) from None
    return made


def bytes_of(tensors: Iterable[Tensor]) -> int:
    """The size of these tensors; raises ValueError unless they consist of numbers."""
    sizes = [(it.dtype, prod(it.shape)) for it in tensors]
    for dtype, _ in sizes:
        if not re.fullmatch(r"bool|u?int(8|16|32|64)|(bfloat|float|complex)(16|32|64|128)", dtype):
            raise ValueError(f"parameters and buffers must be numbers, got {dtype}")
    return sum(np.dtype(dtype).itemsize * count for dtype, count in sizes)


def unpacked(tensors: Sequence[Tensor], data: Any) -> dict[str, Array]:
    """Views of the tensors that follow each other in ``data``, by their first names."""
    found, start = {}, 0
    for tensor in tensors:
        flat = np.frombuffer(data, tensor.dtype, prod(tensor.shape), start)
        found[tensor.names[0]], start = flat.reshape(tensor.shape), start + flat.nbytes
    return found


class Block(NamedTuple):
    """Consecutive values of an arena, and the place of their message in a payload."""

    arena: int
    part: slice
    place: slice


class Pieces:
    """The blocks of each piece of a model, and their compressed form."""

    def __init__(self, settings: Settings) -> None:
        self._codec, self.buffer_bytes = codec_named(settings.compress), bytes_of(settings.buffers)
        self.dtypes = [np.dtype(arena[0].dtype) for arena in settings.arenas]
        self.counts = [sum(prod(it.shape) for it in arena) for arena in settings.arenas]
        self.blocks: list[list[Block]] = []
        self._least = max(1, LEAST_VALUES // settings.block)
        for index, count in enumerate(self.counts):
            for start in range(0, count, settings.block):
                if not self.blocks or len(self.blocks[-1]) == settings.piece:
                    self.blocks.append([])
                    end = 0
                part, begin = slice(start, min(count, start + settings.block)), end + -end % 8
                end = begin + self._codec.encoded_bytes(part.stop - start)
                self.blocks[-1].append(Block(index, part, slice(begin, end)))

    def __iter__(self) -> Iterator[int]:
        return iter(range(len(self.blocks)))

    def size(self, piece: int) -> int:
        """The bytes of a compressed piece."""
        return int(self.blocks[piece][-1].place.stop) + (0 if piece else self.buffer_bytes)

    def each[T](self, piece: int, work: Callable[[Block], T]) -> list[T]:
        """As ``map`` over the blocks of a piece, on idle cores."""
        blocks = self.blocks[piece]
        parts = in_threads(lambda some: [*map(work, blocks[some])], len(blocks), least=self._least)
        return [result for part in parts for result in part]

    def encoded(
        self,
        piece: int,
        values_of: Callable[[Block], Array],
        buffers: bytes,
        *,
        keep_error: bool = False,
    ) -> bytes:
        """The payload of a piece. With ``keep_error``, the values become what it has lost."""
        payload = np.zeros(self.blocks[piece][-1].place.stop, np.uint8)

        def encode(block: Block) -> None:
            self._codec.encode(values := values_of(block), payload[block.place])
            if keep_error:
                values -= self.decoded(block, payload.data)

        self.each(piece, encode)
        return b"".join([payload.data, b"" if piece else buffers])

    def decoded(self, block: Block, payload: Payload) -> Array:
        """The values of a block, in the dtype of the arithmetic."""
        values = np.empty(block.part.stop - block.part.start, work_dtype(self.dtypes[block.arena]))
        self._codec.decode(np.frombuffer(payload, np.uint8)[block.place], values)
        return values

    def buffers_in(self, payload: Payload) -> bytes:
        """The buffers at the end of piece 0."""
        return bytes(payload[len(payload) - self.buffer_bytes :])
