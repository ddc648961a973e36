"""The formulas of ``levels.py`` as loops for numba, with the same arguments and bits.

Each inner loop does one simple thing to one row, so that the compiler uses vector instructions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TypeAlias

import numpy as np

from ..compiled import compiled_once, use_wide_vectors
from .codec import Array

# A record to decode: the codes, middle code and factor of each row, and the sizes of the columns.
Rows: TypeAlias = tuple[Array, Array, Array, Array]

# Added to a divisor that may be zero; unlike a maximum, this keeps NaN everywhere.
TINY = np.float32(2.0**-120)
# A column's byte is these bits of its size in float32, counted from 2^-43; 0 stands for zero.
COLUMN_SHIFT = 21
COLUMN_BIAS = 127 - 43 << 23
_ZERO, _HALF, _ONE = np.float32(0), np.float32(0.5), np.float32(1)


def _rounded(size: float) -> np.float32:
    bits = min(np.float32(size).view(np.int32) & 0x7FFF_FFFF, np.int32(0x7FC0_0000))
    return np.int32(bits + 0x8000 & 0x7FFF_0000).view(np.float32)


def _sum(values: Array) -> float:
    """A loop with float64 has half as many values in a vector, so this one does nothing else."""
    use_wide_vectors()
    total = 0.0
    for j in range(values.size):
        total += np.float64(values[j])
    return total


def _divide(matrix: Array, i: int, inverses: Array, magnitudes: Array) -> np.float32:
    """Writes those of a row relative to the columns; returns how many are not zero."""
    use_wide_vectors()
    count = _ZERO
    for j in range(inverses.size):
        magnitudes[j] = magnitude = abs(matrix[i, j] * inverses[j])
        count += _ONE if magnitude != _ZERO else _ZERO
    return count


def _pack(wide: Array, codes: Array, i: int, bits: int) -> None:
    use_wide_vectors()
    if bits == 4:
        for j in range(codes.shape[1]):
            codes[i, j] = wide[0, j] | wide[1, j] << 4
    else:
        for j in range(codes.shape[1]):
            codes[i, j] = wide[0, j] | wide[1, j] << 2 | wide[2, j] << 4 | wide[3, j] << 6


@cache
def encoder() -> Callable[..., None]:
    rounded = compiled_once(_rounded, is_inner=True)
    total = compiled_once(_sum, True, is_inner=True)
    divide = compiled_once(_divide, True, is_inner=True)
    pack = compiled_once(_pack, is_inner=True)

    def encode(
        matrix: Array,
        factors: Array,
        columns: Array,
        codes: Array,
        bits: int,
        tops: tuple[float, float],
        spacings: tuple[float, float],
    ) -> None:
        use_wide_vectors()
        height, width = matrix.shape
        sums = np.zeros(width)
        terms = np.empty(width, np.float32)
        for i in range(height):
            for j in range(width):
                terms[j] = abs(matrix[i, j])
            inverse = _ONE / (rounded(total(terms) * (1 / width)) + TINY)
            for j in range(width):
                sums[j] += np.float64(terms[j] * inverse)

        inverses = np.empty(width, np.float32)
        used_columns = 0
        for j in range(width):
            mean = np.float32(sums[j] * (1 / height) if sums[j] == sums[j] else 1.0)
            code = (np.float32(mean).view(np.int32) - COLUMN_BIAS >> COLUMN_SHIFT - 1) + 1 >> 1
            columns[j] = column = min(max(int(code), 0), 255)
            size = np.int32((column << COLUMN_SHIFT) + COLUMN_BIAS).view(np.float32)
            inverses[j] = _ONE / size if column else _ZERO
            used_columns += column > 0

        squares = np.empty(width, np.float32)
        wide = np.zeros((8 // bits, codes.shape[1]), np.int32)
        row_codes = wide.reshape(-1)
        for i in range(height):
            count = divide(matrix, i, inverses, terms)
            kind = int(count < used_columns)
            size = rounded(total(terms) / np.float64(max(count, _ONE)))
            step = size * np.float32(spacings[kind]) + TINY
            inverse = _ONE / step
            top = np.float32(tops[kind])
            for j in range(width):
                value = matrix[i, j] * inverses[j] * inverse
                level = np.rint(value + top * _HALF)
                level = level if level > _ZERO else _ZERO
                level = level if level < top else top
                row_codes[j] = np.int32(level)
                squares[j] = value * value
                terms[j] = value * (level - top * _HALF)
            factor = rounded(total(squares) / (total(terms) + np.float64(TINY)) * np.float64(step))
            factors[i] = np.float32(factor).view(np.int32) >> 16 | kind << 15
            pack(wide, codes, i, bits)

    return compiled_once(encode)


def _add_decoded(
    total: Array, one: Rows, two: Rows, bits: int, is_first: bool, is_pair: bool
) -> None:
    """Takes two records at once, since a pass over the result costs more than decoding."""
    use_wide_vectors()
    codes, middles, factors, sizes = one
    other_codes, other_middles, other_factors, other_sizes = two
    n = codes.shape[1]
    for i in range(len(total)):
        middle = middles[i]
        factor = factors[i]
        other_middle = other_middles[i]
        other_factor = other_factors[i]
        for place in range(8 // bits):
            # numba would shift in 64 bits, and test signed indexes for being negative.
            field = np.int32((1 << bits) - 1 << bits * place)
            unit = _ONE / np.float32(1 << bits * place)
            start = np.uint64(place * n)
            for j in range(min(n, sizes.size - place * n)):
                column = start + np.uint64(j)
                level = np.float32(np.int32(codes[i, j] & field)) * unit - middle
                value = level * factor * sizes[column]
                level = np.float32(np.int32(other_codes[i, j] & field)) * unit - other_middle
                other_value = level * other_factor * other_sizes[column]
                before = total[i, column]
                value = value if is_first else before + value
                total[i, column] = value + other_value if is_pair else value


def decoder() -> Callable[..., None]:
    return compiled_once(_add_decoded)
