"""``Levels``: a matrix in 4 or 2 bits per value, times a size for each row and each column.

    size   = the mean of the row's |x|
    column = √(Σ x² / size / Σ size), over the rows; so large rows count more, but small ones count
    y      = x / size / column
    level  = y / step, rounded to one of 15, 4 or 3 levels that are 1 apart and centered on zero
    x      ≈ level · factor · column

In 4 bits, all rows are rounded *at random*, which has no bias: the highest level is the row's
largest |y|, and factor = step · size. The random numbers are a hash of the matrix and of the
value's place, so there is no state, and gradients that differ in one bit have independent errors.

In 2 bits that would add too much noise, so most rows are rounded to the nearest level:

    mean   = the mean of the row's |y| that are not zero
    large  = the mean of its |y|, weighted by x²; twice ``mean`` for normal values
    step   = spacing · max(mean, large / 2)
    factor = <x, x> / <level · column, x>, so that the row does not shrink; but near step · size

A row with large > 5 · mean has peaks, and is rounded at random to 3 levels.

Zeros stay zero: in 2 bits, a row with a zero in a column that has other values gets 3 levels, too.
A row with NaN or infinity becomes NaN. No x is squared before it is divided, or it could underflow.

Sums are in float64, and are then rounded to at most 8 bits. So their order, in which numpy, the
compiled loops and devices differ, changes only about one size in 10^12.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from ..compiled import is_ready, load, request
from . import levels_loops as loops
from .codec import Array
from .levels_loops import (
    COLUMN_BIAS,
    COLUMN_SHIFT,
    GAINS,
    MANTISSA,
    NOISE_UNIT,
    PEAKED,
    SPACINGS,
    TINY,
    Rows,
    hashed,
)

_ONE = np.float32(1)
_row_sums = partial(np.sum, axis=1, dtype=np.float64, keepdims=True)


@dataclass(frozen=True)
class Levels:
    """A codec without state, for gradients.

    A *record* has a matrix's factors in bfloat16, negative if zero is a level; a byte for each
    column, with four sizes per octave; and the codes. If a row's codes take n bytes, byte j has
    those of the columns j, j + n and so on.
    """

    bits: int

    @property
    def tops(self) -> tuple[float, float]:
        """The highest code in a row with a positive factor, and in one with a negative factor."""
        return (14.0, 14.0) if self.bits == 4 else (3.0, 2.0)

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
        """Starts compiling the loops, which then replace numpy; False without numba."""
        return request(Levels, _rehearse, waits=waits)

    def load(self) -> None:
        """As ``compile``, but only if an earlier job has left the loops on disk."""
        load(Levels, _rehearse)

    def encode(self, matrix: Array, record: Array) -> None:
        """Writes a contiguous matrix of floats to ``record_bytes`` bytes."""
        encode = loops.encoder() if _is_compiled(matrix) else _encode
        with np.errstate(all="ignore"):
            values = matrix.astype(np.float32, copy=False)
            encode(values, *self._arrays(record, matrix), self.bits)

    def decode_sum(self, records: Sequence[Array], shares: Sequence[float], matrix: Array) -> None:
        """Sets a contiguous matrix to ``Σ share · decoded record``, added in order in float32."""
        is_compiled = _is_compiled(matrix)
        add = loops.decoder() if is_compiled else _add_decoded
        total = matrix if matrix.dtype == np.float32 else np.empty(matrix.shape, np.float32)
        with np.errstate(all="ignore"):
            terms = [
                self._rows(record, share, matrix, is_compiled)
                for record, share in zip(records, shares, strict=True)
            ]
            for index in range(0, len(terms), 2):
                pair = terms[index : index + 2]
                add(total, pair[0], pair[-1], self.bits, index == 0, len(pair) == 2)
            if total is not matrix:
                matrix[...] = total

    def _rows(self, record: Array, share: float, matrix: Array, is_compiled: bool) -> Rows:
        signed, columns, codes = self._arrays(record, matrix)
        read = loops.scales_reader() if is_compiled else _scales
        return codes, *read(signed, columns, float(share), self.tops)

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
    loops.encoder()(matrix, *codec._arrays(record, matrix), codec.bits)
    rows = codec._rows(record, 1.0, matrix, is_compiled=True)
    loops.decoder()(matrix, rows, rows, codec.bits, True, True)


def _encode(matrix: Array, factors: Array, columns: Array, codes: Array, bits: int) -> None:
    height, width = matrix.shape
    sizes = _rounded(_row_sums(np.abs(matrix)) * (1 / width)) + TINY
    sizes[np.isinf(sizes)] = np.nan
    relative = matrix * (_ONE / sizes)
    total = sizes.sum(dtype=np.float64)
    roots = np.sqrt((relative * matrix).sum(0, np.float64) / total).astype(np.float32)
    roots[np.isnan(roots)] = 1
    columns[:] = ((roots.view(np.int32) - COLUMN_BIAS >> COLUMN_SHIFT - 1) + 1 >> 1).clip(0, 255)
    values = relative * np.where(columns > 0, _ONE / _sizes_of(columns), np.float32(0))

    if bits == 2:
        rounded, factor, has_zeros, is_random = _to_nearest(relative, values, _sizes_of(columns))
    else:
        rounded = np.empty_like(values)
        factor = np.empty_like(sizes)
        has_zeros = is_random = np.ones((height, 1), bool)
    if (rows := np.flatnonzero(is_random)).size:
        # Devices differ in the bits of a NaN.
        seed = 0 if np.isnan(total) else _seed_of(matrix)
        rounded[rows], factor[rows] = _at_random(values[rows], rows.astype(np.int32) + seed, bits)
    signs = (has_zeros | is_random) * 0x8000
    factors[:] = (_rounded(factor * sizes).view(np.int32) >> 16 | signs)[:, 0]

    codes[...] = 0
    length = codes.shape[1]
    for place in range(8 // bits):
        part = rounded[:, place * length : (place + 1) * length].astype(np.uint8)
        codes[:, : part.shape[1]] |= part * np.uint8(1 << bits * place)


def _to_nearest(relative: Array, values: Array, columns: Array) -> tuple[Array, ...]:
    """Codes in 2 bits; for each row its factor / size, and whether it has zeros, and peaks."""
    magnitudes = np.abs(values)
    counts = np.count_nonzero(values, axis=1, keepdims=True)
    has_zeros = counts < np.count_nonzero(columns)
    squares = relative * relative
    energy = _row_sums(squares)
    mean = _rounded(_row_sums(magnitudes) / counts.clip(1))
    large = _rounded(_row_sums(squares * magnitudes) / (energy + TINY))
    top = np.where(has_zeros, 2, 3).astype(np.float32)
    spacing = np.where(has_zeros, SPACINGS[1], SPACINGS[0]).astype(np.float32)
    step = np.maximum(mean, large / 2) * spacing + TINY
    rounded = np.fmin(np.fmax(np.rint(values * (_ONE / step) + top / 2), 0), top)
    overlap = _row_sums((rounded - top / 2) * columns * relative)
    factor = (energy / (overlap + TINY)).astype(np.float32).clip(GAINS[0] * step, GAINS[1] * step)
    return rounded, factor, has_zeros, large > PEAKED * mean


def _at_random(values: Array, seeds: Array, bits: int) -> tuple[Array, Array]:
    """The codes and the steps of rows, each with its seed."""
    middle = 7 if bits == 4 else 1
    step = np.abs(values).max(1, keepdims=True) * np.float32(1 / middle) + TINY
    keys = hashed(np.arange(values.shape[1], dtype=np.int32)) | 1
    noise = (hashed(seeds)[:, None] * keys).astype(np.float32) * NOISE_UNIT
    levels = np.rint(values * (_ONE / step) + noise)
    return np.fmin(np.fmax(levels + middle, 0), 2 * middle), step


def _seed_of(matrix: Array) -> int:
    """A hash of the mantissas, which a ``GradScaler`` does not change."""
    checksums = (matrix.view(np.int32) & MANTISSA).sum(1, np.int32)
    return int(hashed(checksums + np.arange(len(matrix), dtype=np.int32)).sum(dtype=np.int32))


def _scales(
    signed: Array, columns: Array, share: float, tops: tuple[float, float]
) -> tuple[Array, Array, Array]:
    middles = np.where(signed >> 15, tops[1], tops[0]).astype(np.float32) / 2
    factors = ((signed & 0x7FFF).astype(np.int32) << 16).view(np.float32)
    return middles, factors * np.float32(share), _sizes_of(columns)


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
