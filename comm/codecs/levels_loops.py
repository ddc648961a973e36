"""The formulas of ``levels.py`` as loops for numba, with the same arguments and bits.

Each inner loop does one simple thing to one row, so that the compiler uses vector instructions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, TypeAlias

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
_ZERO, _HALF, _ONE = np.float32(0), np.float32(0.5), np.float32(1)


def hashed(numbers: Any) -> Any:
    """Mixes the bits of an array or a tensor of int32; of a wider integer, the lowest 32."""
    for factor in HASH_FACTORS:
        numbers = (numbers + 1) * factor
        numbers ^= numbers >> 16 & 0xFFFF
    return numbers


def _rounded(size: float) -> np.float32:
    bits = min(np.float32(size).view(np.int32) & 0x7FFF_FFFF, np.int32(0x7FC0_0000))
    return np.int32(bits + 0x8000 & 0x7FFF_0000).view(np.float32)


def _add(total: float, term: float) -> float:
    """Compiled so that these additions may be reordered, and no other operation of a loop."""
    return total + term


def _pack(wide: Array, codes: Array, i: int, bits: int) -> None:
    use_wide_vectors()
    if bits == 4:
        for j in range(codes.shape[1]):
            codes[i, j] = wide[0, j] | wide[1, j] << 4
    else:
        for j in range(codes.shape[1]):
            codes[i, j] = wide[0, j] | wide[1, j] << 2 | wide[2, j] << 4 | wide[3, j] << 6


def _matrix_measurer() -> Callable[..., int]:
    rounded = compiled_once(_rounded, is_inner=True)
    add = compiled_once(_add, True, is_inner=True)
    mix = compiled_once(hashed, is_inner=True)

    def measure(matrix: Array, sizes: Array, columns: Array) -> int:
        """Writes the sizes of the rows and the bytes of the columns; returns the seed."""
        use_wide_vectors()
        height, width = matrix.shape
        sums = np.zeros(width)
        total = 0.0
        seed = 0
        for i in range(height):
            magnitudes = 0.0
            for j in range(width):
                magnitudes = add(magnitudes, np.float64(abs(matrix[i, j])))
            checksum = np.int64(i)
            for j in range(width):
                checksum += np.float32(matrix[i, j]).view(np.int32) & MANTISSA
            seed += mix(checksum)
            size = rounded(magnitudes * (1 / width)) + TINY
            sizes[i] = size if size < np.inf else np.nan
            total += sizes[i]
            inverse = _ONE / sizes[i]
            for j in range(width):
                sums[j] += np.float64(matrix[i, j] * inverse * matrix[i, j])
        for j in range(width):
            root = np.sqrt(sums[j] / total) if total == total else 1.0
            code = (np.float32(root).view(np.int32) - COLUMN_BIAS >> COLUMN_SHIFT - 1) + 1 >> 1
            columns[j] = min(max(int(code), 0), 255)
        return seed if total == total else 0

    return compiled_once(measure, is_inner=True)


def _row_measurer() -> Callable[..., tuple[Any, ...]]:
    rounded = compiled_once(_rounded, is_inner=True)
    add = compiled_once(_add, True, is_inner=True)

    def measure(matrix: Array, i: int, scale: float, inverses: Array) -> tuple[Any, ...]:
        """The count, energy, mean and large of a row, whose size is 1 / ``scale``."""
        use_wide_vectors()
        count = np.int32(0)
        magnitudes = energy = weighted = 0.0
        for j in range(inverses.size):
            relative = matrix[i, j] * scale
            magnitude = abs(relative * inverses[j])
            count = np.int32(count + (magnitude != _ZERO))
            magnitudes = add(magnitudes, np.float64(magnitude))
            energy = add(energy, np.float64(relative * relative))
            weighted = add(weighted, np.float64(relative * relative * magnitude))
        mean = rounded(magnitudes / max(int(count), 1))
        return count, energy, mean, rounded(weighted / (energy + np.float64(TINY)))

    return compiled_once(measure, is_inner=True)


def _code(level: np.float32, top: np.float32) -> np.float32:
    """Clips a level; NaN becomes 0."""
    level = level if level > _ZERO else _ZERO
    return level if level < top else top


@cache
def encoder() -> Callable[..., None]:
    rounded = compiled_once(_rounded, is_inner=True)
    add = compiled_once(_add, True, is_inner=True)
    mix = compiled_once(hashed, is_inner=True)
    code_of = compiled_once(_code, is_inner=True)
    pack = compiled_once(_pack, is_inner=True)
    measure_matrix = _matrix_measurer()
    measure_row = _row_measurer()

    def encode(matrix: Array, factors: Array, columns: Array, codes: Array, bits: int) -> None:
        use_wide_vectors()
        height, width = matrix.shape
        sizes = np.empty(height, np.float32)
        seed = measure_matrix(matrix, sizes, columns)

        column_sizes = np.empty(width, np.float32)
        inverses = np.empty(width, np.float32)
        keys = np.empty(width, np.int32)
        used_columns = 0
        for j in range(width):
            size = np.int32((columns[j] << COLUMN_SHIFT) + COLUMN_BIAS).view(np.float32)
            column_sizes[j] = size if columns[j] else _ZERO
            inverses[j] = _ONE / size if columns[j] else _ZERO
            used_columns += columns[j] > 0
        for j in range(width):
            keys[j] = mix(j) | 1

        wide = np.zeros((8 // bits, codes.shape[1]), np.int32)
        row_codes = wide.reshape(-1)
        for i in range(height):
            scale = _ONE / sizes[i]
            if bits == 2:
                count, energy, mean, large = measure_row(matrix, i, scale, inverses)
            if bits == 4 or large > PEAKED * mean:
                sign = 1
                middle = np.float32(7 if bits == 4 else 1)
                # Unlike that of floats, a maximum of integers gets vector instructions.
                peak = np.int32(0)
                for j in range(width):
                    magnitude = np.float32(abs(matrix[i, j] * scale * inverses[j]))
                    peak = max(peak, magnitude.view(np.int32))
                factor = np.int32(peak).view(np.float32) * (_ONE / middle) + TINY
                inverse = _ONE / factor
                key = mix(seed + i)
                for j in range(width):
                    noise = np.float32(np.int32(key * keys[j])) * np.float32(NOISE_UNIT)
                    level = np.rint(matrix[i, j] * scale * inverses[j] * inverse + noise)
                    row_codes[j] = np.int32(code_of(level + middle, middle + middle))
            else:
                sign = int(count < used_columns)
                middle = np.float32(3 - sign) * _HALF
                step = max(mean, large * _HALF) * np.float32(SPACINGS[sign]) + TINY
                inverse = _ONE / step
                overlap = 0.0
                for j in range(width):
                    relative = matrix[i, j] * scale
                    level = np.rint(relative * inverses[j] * inverse + middle)
                    code = code_of(level, middle + middle)
                    row_codes[j] = np.int32(code)
                    overlap = add(overlap, np.float64((code - middle) * column_sizes[j] * relative))
                factor = np.float32(energy / (overlap + np.float64(TINY)))
                factor = min(max(factor, np.float32(GAINS[0]) * step), np.float32(GAINS[1]) * step)
            factor = rounded(np.float64(factor * sizes[i]))
            factors[i] = np.float32(factor).view(np.int32) >> 16 | sign << 15
            pack(wide, codes, i, bits)

    return compiled_once(encode)


def _scales(
    signed: Array, columns: Array, share: float, tops: tuple[float, float]
) -> tuple[Array, Array, Array]:
    middles = np.empty(signed.size, np.float32)
    factors = np.empty(signed.size, np.float32)
    sizes = np.empty(columns.size, np.float32)
    for i in range(signed.size):
        middles[i] = (tops[1] if signed[i] >> 15 else tops[0]) / 2
        factors[i] = np.int32((signed[i] & 0x7FFF) << 16).view(np.float32) * np.float32(share)
    for j in range(columns.size):
        size = np.int32((columns[j] << COLUMN_SHIFT) + COLUMN_BIAS).view(np.float32)
        sizes[j] = size if columns[j] else _ZERO
    return middles, factors, sizes


def scales_reader() -> Callable[..., tuple[Array, Array, Array]]:
    return compiled_once(_scales)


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
