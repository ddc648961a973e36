"""``Levels``: a matrix in 4 or 2 bits per value, times a size for each row and each column.

    column = mean over the rows of |x| / (the row's mean |x|)
    y      = x / column
    step   = spacing · the mean of the row's |y| that are not zero
    level  = y / step, rounded to one of 15 or 4 levels that are 1 apart and centered on zero
    factor = <y, y> / <level, y>, so that the row does not shrink
    x      ≈ level · factor · column

Zeros stay zero: in 2 bits, a row with a zero in a column that has other values gets 3 levels. A row
with NaN or infinity becomes NaN. Sizes are mean magnitudes, since squares of gradients underflow.

Sums are in float64, and are then rounded to at most 8 bits. So their order, in which numpy, the
compiled loops and devices differ, changes only about one size in 10^12.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from ..compiled import is_ready, request
from . import levels_loops as loops
from .codec import Array
from .levels_loops import COLUMN_BIAS, COLUMN_SHIFT, TINY, Rows

_ONE = np.float32(1)


@dataclass(frozen=True)
class Levels:
    """A codec without state, for gradients.

    A *record* has a matrix's factors in bfloat16, negative for rows with zeros; a byte for each
    column, with four sizes per octave; and the codes. If a row's codes take n bytes, byte j has
    those of the columns j, j + n and so on.
    """

    bits: int

    @property
    def tops(self) -> tuple[float, float]:
        """The highest code in a row without zeros, and in one with them."""
        return (14.0, 14.0) if self.bits == 4 else (3.0, 2.0)

    @property
    def spacings(self) -> tuple[float, float]:
        """The distance of levels in both kinds of row, in mean magnitudes."""
        return (0.55, 0.55) if self.bits == 4 else (1.35, 1.7)

    def row_bytes(self, width: int) -> int:
        return -(-width * self.bits // 8)

    def record_bytes(self, height: int, width: int) -> int:
        """A multiple of 8, so that records can follow each other."""
        return -(-(height * (2 + self.row_bytes(width)) + width) // 8) * 8

    def fields(self, records: Any, height: int, width: int) -> tuple[Any, Any, Any]:
        """The bytes of factors, columns and codes, along the last axis of an array or a tensor."""
        start = 2 * height + width
        codes = records[..., start : start + height * self.row_bytes(width)]
        return records[..., : 2 * height], records[..., 2 * height : start], codes

    def compile(self, *, waits: bool = False) -> bool:
        """Starts compiling the loops, for which the next use waits; False without numba."""
        return request(Levels, _rehearse, waits=waits)

    def encode(self, matrix: Array, record: Array) -> None:
        """Writes a contiguous matrix of floats to ``record_bytes`` bytes."""
        encode = loops.encoder() if _is_compiled(matrix) else _encode
        with np.errstate(all="ignore"):
            values = matrix.astype(np.float32, copy=False)
            encode(values, *self._arrays(record, matrix), self.bits, self.tops, self.spacings)

    def decode_sum(self, records: Sequence[Array], shares: Sequence[float], matrix: Array) -> None:
        """Sets a contiguous matrix to ``Σ share · decoded record``, added in order in float32."""
        add = loops.decoder() if _is_compiled(matrix) else _add_decoded
        total = matrix if matrix.dtype == np.float32 else np.empty(matrix.shape, np.float32)
        with np.errstate(all="ignore"):
            terms = [
                self._rows(record, share, matrix)
                for record, share in zip(records, shares, strict=True)
            ]
            for index in range(0, len(terms), 2):
                pair = terms[index : index + 2]
                add(total, pair[0], pair[-1], self.bits, index == 0, len(pair) == 2)
            if total is not matrix:
                matrix[...] = total

    def _rows(self, record: Array, share: float, matrix: Array) -> Rows:
        signed, columns, codes = self._arrays(record, matrix)
        middles = np.where(signed >> 15, self.tops[1], self.tops[0]).astype(np.float32) / 2
        factors = ((signed & 0x7FFF).astype(np.int32) << 16).view(np.float32)
        return codes, middles, factors * np.float32(share), _sizes_of(columns)

    def _arrays(self, record: Array, matrix: Array) -> tuple[Array, Array, Array]:
        factors, columns, codes = self.fields(record, *matrix.shape)
        return factors.view(np.uint16), columns, codes.reshape(len(matrix), -1)


def _is_compiled(matrix: Array) -> bool:
    # numpy loses about four times as much time per value as with other codecs.
    return is_ready(Levels, 4 * matrix.size, _rehearse)


def _rehearse() -> None:
    codec = Levels(4)
    matrix = np.zeros((2, 4), np.float32)
    record = np.zeros(codec.record_bytes(2, 4), np.uint8)
    loops.encoder()(matrix, *codec._arrays(record, matrix), codec.bits, codec.tops, codec.spacings)
    rows = codec._rows(record, 1.0, matrix)
    loops.decoder()(matrix, rows, rows, codec.bits, True, True)


def _encode(
    matrix: Array,
    factors: Array,
    columns: Array,
    codes: Array,
    bits: int,
    tops: tuple[float, float],
    spacings: tuple[float, float],
) -> None:
    height, width = matrix.shape
    row_sums = partial(np.sum, axis=1, dtype=np.float64, keepdims=True)
    magnitudes = np.abs(matrix)
    magnitudes *= _ONE / (_rounded(row_sums(magnitudes) * (1 / width)) + TINY)
    means = (magnitudes.sum(0, np.float64) * (1 / height)).astype(np.float32)
    means[np.isnan(means)] = 1
    columns[:] = ((means.view(np.int32) - COLUMN_BIAS >> COLUMN_SHIFT - 1) + 1 >> 1).clip(0, 255)

    values = matrix * np.where(columns > 0, _ONE / _sizes_of(columns), np.float32(0))
    counts = np.count_nonzero(values, axis=1, keepdims=True)
    has_zeros = counts < np.count_nonzero(columns)
    top = np.where(has_zeros, tops[1], tops[0]).astype(np.float32)
    spacing = np.where(has_zeros, spacings[1], spacings[0]).astype(np.float32)
    step = _rounded(row_sums(np.abs(values)) / counts.clip(1)) * spacing + TINY
    values *= _ONE / step
    rounded = np.fmin(np.fmax(np.rint(values + top / 2), 0), top)
    overlap = row_sums(values * (rounded - top / 2))
    factor = _rounded(row_sums(values * values) / (overlap + TINY) * step)
    factors[:] = (factor.view(np.int32) >> 16 | has_zeros * 0x8000)[:, 0]

    codes[...] = 0
    length = codes.shape[1]
    for place in range(8 // bits):
        part = rounded[:, place * length : (place + 1) * length].astype(np.uint8)
        codes[:, : part.shape[1]] |= part * np.uint8(1 << bits * place)


def _add_decoded(
    total: Array, one: Rows, two: Rows, bits: int, is_first: bool, is_pair: bool
) -> None:
    total[...] = _decoded(one, bits) if is_first else total + _decoded(one, bits)
    if is_pair:
        total += _decoded(two, bits)


def _decoded(rows: Rows, bits: int) -> Array:
    codes, middles, factors, sizes = rows
    parts = [codes >> shift & (1 << bits) - 1 for shift in range(0, 8, bits)]
    values: Array = np.concatenate(parts, axis=1)[:, : sizes.size] - middles[:, None]
    values *= factors[:, None]
    values *= sizes
    return values


def _sizes_of(columns: Array) -> Array:
    sizes: Array = ((columns.astype(np.int32) << COLUMN_SHIFT) + COLUMN_BIAS) * (columns > 0)
    return sizes.view(np.float32)


def _rounded(sizes: Array) -> Array:
    """The nearest bfloat16 as float32, upward in a tie."""
    bits = np.minimum(sizes.astype(np.float32).view(np.int32) & 0x7FFF_FFFF, 0x7FC0_0000)
    rounded: Array = (bits + 0x8000 & 0x7FFF_0000).view(np.float32)
    return rounded
