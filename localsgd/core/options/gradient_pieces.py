"""Divides gradients into the pieces that hosts send each other in 4 or 2 bits.

A gradient is cut into *tiles*, which are encoded by themselves: bands of a matrix's rows, or parts
of a vector, which stay exact. Tiles depend only on its shape, so a result does not depend on which
gradients travel together. A piece has as many tiles as fit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import prod
from typing import Any, NamedTuple

import numpy as np

from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import work_dtype

type Shape = tuple[int, ...]

# The most values of a tile and of a piece. It bounds temporary memory, and results depend on it.
PIECE_VALUES = 1 << 22
# An exact value takes the room of so many others.
_EXACT_COST = 8
# Smaller and thinner matrices would save too little.
_FEWEST_VALUES = 1024
_SHORTEST_SIDE = 4


class Tile(NamedTuple):
    """Consecutive values of the gradient with this number."""

    gradient: int
    values: slice


class Stack(NamedTuple):
    """Tiles of one shape, which a device encodes at once, and their bytes in a message.

    Attributes:
        shape: height and width; empty for exact tiles, which may have any lengths.
    """

    shape: Shape
    tiles: Sequence[Tile]
    place: slice

    def views(self, gradients: Sequence[Any]) -> list[Any]:
        """The tiles in contiguous arrays or tensors."""
        flats = (gradients[tile.gradient].reshape(-1)[tile.values] for tile in self.tiles)
        return [flat.reshape(self.shape or -1) for flat in flats]


class Layout(NamedTuple):
    """The contents of a piece's message."""

    stacks: Sequence[Stack]
    nbytes: int


def matrix_shape(shape: Shape) -> Shape:
    """The most nearly square matrix with leading dimensions as rows; empty if values stay exact."""
    splits = [(prod(shape[:dim]), prod(shape[dim:])) for dim in range(len(shape) + 1)]
    height, width = min(splits, key=sum)
    if height * width < _FEWEST_VALUES:
        return ()
    return (height, width) if min(height, width, PIECE_VALUES // width) >= _SHORTEST_SIDE else ()


@lru_cache(maxsize=1024)
def layouts_of(codec: Levels, shapes: tuple[Shape, ...], itemsize: int) -> Sequence[Layout]:
    """The pieces of gradients with these shapes."""
    pieces: list[dict[Shape, list[Tile]]] = []
    room = 0
    for number, shape in enumerate(shapes):
        for tile_shape, values in _tiles_of(shape):
            cost = (values.stop - values.start) * (1 if tile_shape else _EXACT_COST)
            if cost > room:
                pieces.append({})
                room = PIECE_VALUES
            room -= cost
            pieces[-1].setdefault(tile_shape, []).append(Tile(number, values))
    return [_layout_of(codec, piece, itemsize) for piece in pieces]


def message_bytes(codec: Levels, shapes: Sequence[Shape], itemsize: int) -> int:
    """How many bytes a host sends to each other host, for gradients with these shapes."""
    return sum(layout.nbytes for layout in layouts_of(codec, tuple(shapes), itemsize))


def _tiles_of(shape: Shape) -> Iterator[tuple[Shape, slice]]:
    matrix = matrix_shape(shape)
    height, width = matrix or (prod(shape), 1)
    most_rows = PIECE_VALUES // (width if matrix else _EXACT_COST)
    count = -(-height // most_rows)
    for index in range(count):
        start = height * index // count
        stop = height * (index + 1) // count
        yield (stop - start, width) if matrix else (), slice(start * width, stop * width)


def _layout_of(codec: Levels, piece: dict[Shape, list[Tile]], itemsize: int) -> Layout:
    stacks = []
    offset = 0
    for shape, tiles in piece.items():
        if shape:
            nbytes = len(tiles) * codec.record_bytes(*shape)
        else:
            nbytes = itemsize * sum(tile.values.stop - tile.values.start for tile in tiles)
        stacks.append(Stack(shape, tiles, slice(offset, offset + nbytes)))
        offset += -(-nbytes // 8) * 8
    return Layout(stacks, offset)


@dataclass
class HostPiece:
    """A piece of gradients in the host's memory, for a ``Relay``.

    Attributes:
        shares: the share of each host in the mean, by its number; without those that have none.
    """

    gradients: Sequence[Array]
    codec: Levels
    layout: Layout
    shares: dict[int, float]

    @property
    def nbytes(self) -> int:
        return self.layout.nbytes

    @cached_property
    def _stacks(self) -> list[tuple[Stack, list[Array]]]:
        return [(stack, stack.views(self.gradients)) for stack in self.layout.stacks]

    def write(self, message: Array) -> None:
        for stack, tiles in self._stacks:
            records = message[stack.place]
            if not stack.shape:
                np.concatenate(tiles, out=records.view(tiles[0].dtype))
                continue
            for tile, record in zip(tiles, records.reshape(len(tiles), -1), strict=True):
                self.codec.encode(tile, record)

    def read(self, messages: Array) -> None:
        shares = [*self.shares.values()]
        for stack, tiles in self._stacks:
            of_hosts = [messages[host, stack.place] for host in self.shares]
            if not stack.shape:
                _exact_sum(of_hosts, shares, tiles)
                continue
            by_tile = (records.reshape(len(tiles), -1) for records in of_hosts)
            for tile, *records in zip(tiles, *by_tile, strict=True):
                self.codec.decode_sum(records, shares, tile)


def _exact_sum(records: Sequence[Array], shares: Sequence[float], tiles: Sequence[Array]) -> None:
    dtype = tiles[0].dtype
    with np.errstate(all="ignore"):
        first, *others = (
            record.view(dtype).astype(work_dtype(dtype)) * share
            for record, share in zip(records, shares, strict=True)
        )
        total = sum(others, first).astype(dtype, copy=False)
    start = 0
    for tile in tiles:
        tile[:] = total[start : start + tile.size]
        start += tile.size
