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
kernels and devices differ, changes only about one size in 10^12.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from .. import native
from .codec import Array

# Added to a divisor that may be zero; unlike a maximum, this keeps NaN everywhere.
TINY = np.float32(2.0**-120)
# A column's byte is these bits of its size in float32, counted from 2^-43; 0 stands for zero.
COLUMN_SHIFT = 21
COLUMN_BIAS = 127 - 43 << 23
# The distance of 4 levels and of 3, in mean magnitudes.
SPACINGS = (1.35, 1.7)
# The limits of a factor, in steps. One large column must not scale the rest of its row further.
GAINS = (0.5, 1.5)
# A row has peaks if its large values have more than so many mean magnitudes.
PEAKED = 5.0
MANTISSA = 0x7F_FFFF
# Turns an int32 into a number from -1/2 to 1/2.
NOISE_UNIT = 2.0**-32
HASH_FACTORS = (0x7FEB_352D, 0x2C1B_3C6D, 0x297A_2D39)
_ONE = np.float32(1)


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

    def encode(self, matrix: Array, record: Array) -> None:
        """Writes a contiguous matrix of floats to ``record_bytes`` bytes."""
        with np.errstate(all="ignore"):
            values = matrix.astype(np.float32, copy=False)
            if native.kernels:
                native.kernels.encode_levels(values, matrix.shape[1], self.bits, record)
            else:
                _encode(values, *self._arrays(record, matrix), self.bits)

    def decode_sum(self, records: Sequence[Array], shares: Sequence[float], matrix: Array) -> None:
        """Sets a contiguous matrix to ``Σ share · decoded record``, added in order in float32."""
        total = matrix if matrix.dtype == np.float32 else np.empty(matrix.shape, np.float32)
        with np.errstate(all="ignore"):
            if native.kernels:
                native.kernels.decode_levels(records, shares, matrix.shape[1], self.bits, total)
            else:
                total[...] = self._decoded(records[0], shares[0], matrix)
                for record, share in zip(records[1:], shares[1:], strict=True):
                    total += self._decoded(record, share, matrix)
            if total is not matrix:
                matrix[...] = total

    def _decoded(self, record: Array, share: float, matrix: Array) -> Array:
        signed, columns, codes = self._arrays(record, matrix)
        middles = np.where(signed >> 15, self.tops[1], self.tops[0]).astype(np.float32) / 2
        factors = ((signed & 0x7FFF).astype(np.int32) << 16).view(np.float32) * np.float32(share)
        parts = [codes >> shift & (1 << self.bits) - 1 for shift in range(0, 8, self.bits)]
        values: Array = np.concatenate(parts, axis=1)[:, : columns.size] - middles[:, None]
        values *= factors[:, None]
        values *= _sizes_of(columns)
        return values

    def _arrays(self, record: Array, matrix: Array) -> tuple[Array, Array, Array]:
        factors, columns, codes = self.fields(record, *matrix.shape)
        return factors.view(np.uint16), columns, codes.reshape(len(matrix), -1)


def hashed(numbers: Any) -> Any:
    """Mixes the bits of an array or a tensor of int32; of a wider integer, the lowest 32."""
    for factor in HASH_FACTORS:
        numbers = (numbers + 1) * factor
        numbers ^= numbers >> 16 & 0xFFFF
    return numbers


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


def _sizes_of(columns: Array) -> Array:
    sizes: Array = ((columns.astype(np.int32) << COLUMN_SHIFT) + COLUMN_BIAS) * (columns > 0)
    return sizes.view(np.float32)


def _row_sums(values: Array) -> Array:
    sums: Array = np.sum(values, axis=1, dtype=np.float64, keepdims=True)
    return sums


def _rounded(sizes: Array) -> Array:
    """The nearest bfloat16 as float32, upward in a tie."""
    bits = np.minimum(sizes.astype(np.float32).view(np.int32) & 0x7FFF_FFFF, 0x7FC0_0000)
    rounded: Array = (bits + 0x8000 & 0x7FFF_0000).view(np.float32)
    return rounded
