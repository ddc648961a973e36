"""The codecs of ``scaled.py`` as loops for numba, which give the same bits as numpy does there.

Each inner loop does one simple thing, so that the compiler uses vector instructions for it. All
codecs have the same arguments, so that other loops can call them. Encoders return whether numpy
must encode the values again, because the order of a sum could change a rounded scale.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from ..compiled import use_wide_vectors
from .codec import Array

# The smallest normal number.
LEAST = np.float32(np.finfo(np.float32).tiny)
# Below 2^-7, zero is nearer than 2^-6.
SMALLEST = int(np.float32(2.0**-7).view(np.int32))
# The exponent and the first two mantissa bits of the float32 1.0, less its code 127.
E5M2_BIAS = 4 * 127 - 127
# The optimal threshold between small and large magnitudes for normal numbers of variance 1.
BORDER = 0.9816
# The values of the codes of E3M0 and E5M2, relative to the scale.
POWERS = np.array([sign * power for sign in (1, -1) for power in (*2.0 ** -np.arange(7), 0)], "f4")
_MAGNITUDES = np.array([0, *(np.arange(1, 128) + E5M2_BIAS << 21)], np.int32).view(np.float32)
E5M2_VALUES = np.concatenate([_MAGNITUDES, -_MAGNITUDES])
# Times block + 8: twice the largest relative difference between two orders of a positive sum.
_MARGIN = 2.0**-51
# A sum of float32 is exact in float64 if it is less than this many times its smallest term.
_EXACT = 2.0**28
# These factors move the codes in all bytes of an integer to its highest byte.
PACK, _PACK_BITS = np.uint32(0x0104_1040), np.uint64(0x0102_0408_1020_4080)
_EVERY_BYTE, _BIT_OF_BYTE = np.uint64(0x0101_0101_0101_0101), np.uint64(0x8040_2010_0804_0201)


def encode_int8(values: Array, scales: Array, codes: Array, block: int) -> bool:
    use_wide_vectors()
    steps = codes.view(np.int8)
    for index in range(scales.size):
        part = values[index * block : (index + 1) * block]
        out = steps[index * block : (index + 1) * block]
        # The bits of magnitudes are ordered like the magnitudes, with NaN above infinity.
        highest = np.int32(0)
        for i in range(part.size):
            highest = max(highest, np.int32(np.float32(part[i]).view(np.int32) & 0x7FFF_FFFF))
        scale = np.int32(highest).view(np.float32) / np.float32(127)
        scale = np.float32(0) if scale < LEAST else scale
        scale = scale if scale == scale else np.float32(np.nan)
        scales[index] = scale
        if not (scale < np.float32(np.inf)):
            for i in range(part.size):
                out[i] = 1
        elif scale > 0:
            for i in range(part.size):
                out[i] = np.int8(np.rint(part[i] / scale))
        else:
            for i in range(part.size):
                out[i] = 0
    return False


def decode_int8(scales: Array, codes: Array, values: Array, block: int) -> None:
    use_wide_vectors()
    for index in range(scales.size):
        scale = scales[index]
        part = codes[index * block : (index + 1) * block]
        out = values[index * block : (index + 1) * block]
        for i in range(part.size):
            out[i] = np.float32(np.int8(part[i])) * scale


def encode_e5m2(values: Array, scales: Array, codes: Array, block: int) -> bool:
    use_wide_vectors()
    ratios = np.empty(block, np.float32)
    bits, scale_bits = ratios.view(np.int32), scales.view(np.int32)
    for index in range(scales.size):
        part = values[index * block : (index + 1) * block]
        out = codes[index * block : (index + 1) * block]
        signs, highest = part.view(np.int32), np.int32(0)
        for i in range(part.size):
            highest = max(highest, np.int32(signs[i] & 0x7FFF_FFFF))
        scale_bits[index] = highest if highest <= 0x7F80_0000 else 0x7FC0_0000
        most = scales[index]
        if 0 < most < np.inf:
            for i in range(part.size):
                ratios[i] = abs(part[i]) / most
            for i in range(part.size):
                code = max(np.int32((bits[i] + (1 << 20) >> 21) - E5M2_BIAS), np.int32(0))
                out[i] = np.uint8(code | (signs[i] >> 24 & 128))
        else:
            for i in range(part.size):
                out[i] = (0 if most == 0 else 127) | signs[i] >> 24 & 128
    return False


def decode_e5m2(scales: Array, codes: Array, values: Array, block: int) -> None:
    use_wide_vectors()
    for index in range(scales.size):
        scale = scales[index]
        part = codes[index * block : (index + 1) * block]
        out = values[index * block : (index + 1) * block]
        for i in range(part.size):
            out[i] = E5M2_VALUES[part[i]] * scale


def encode_e3m0(values: Array, scales: Array, codes: Array, block: int) -> bool:
    use_wide_vectors()
    wide = np.zeros(2 * codes.size, np.uint8)
    smallest: Any = np.int32(SMALLEST)
    ratios = np.empty(block, np.float32)
    bits, scale_bits = ratios.view(np.int32), scales.view(np.int32)
    for index in range(scales.size):
        part = values[index * block : (index + 1) * block]
        out = wide[index * block : (index + 1) * block]
        signs, highest = part.view(np.int32), np.int32(0)
        for i in range(part.size):
            highest = max(highest, np.int32(signs[i] & 0x7FFF_FFFF))
        scale_bits[index] = highest if highest <= 0x7F80_0000 else 0x7FC0_0000
        most = scales[index]
        if 0 < most < np.inf:
            for i in range(part.size):
                ratios[i] = abs(part[i]) / most
            for i in range(part.size):
                power = min(np.int32(127 - np.int32(bits[i] + (1 << 22) >> 23)), np.int32(6))
                power = power if bits[i] >= smallest else np.int32(7)
                out[i] = np.uint8(power | (signs[i] >> 28 & 8))
        else:
            for i in range(part.size):
                out[i] = (7 if most == 0 else 0) | signs[i] >> 28 & 8
    pairs = wide.view(np.uint16)
    for i in range(codes.size):
        codes[i] = pairs[i] | pairs[i] >> 4
    return False


def decode_e3m0(scales: Array, codes: Array, values: Array, block: int) -> None:
    use_wide_vectors()
    for index in range(scales.size):
        scale = scales[index]
        start = index * block
        out = values[start : start + block]
        part = codes[start // 2 : start // 2 + (out.size + 1) // 2]
        for i in range(out.size // 2):
            out[2 * i] = POWERS[part[i] & 15] * scale
            out[2 * i + 1] = POWERS[part[i] >> 4] * scale
        if out.size % 2:
            out[out.size - 1] = POWERS[part[out.size // 2] & 15] * scale


def encode_two_bits(values: Array, scales: Array, codes: Array, block: int) -> bool:
    use_wide_vectors()
    wide, margin, doubtful = np.zeros(4 * codes.size, np.uint8), (block + 8) * _MARGIN, False
    for index in range(scales.size // 2):
        part = values[index * block : (index + 1) * block]
        out = wide[index * block : (index + 1) * block]
        squares = 0.0
        for i in range(part.size):
            squares += np.float64(part[i]) * np.float64(part[i])
        exact = BORDER * np.sqrt(squares / part.size)
        border = np.float32(exact)
        small, big, among = 0.0, 0.0, np.int32(0)
        for i in range(part.size):
            large = abs(part[i]) if abs(part[i]) > border else np.float32(0)
            small += np.float64(abs(part[i]) - large)
            # Exact in any order, since these values are of similar size.
            big += np.float64(large)
        for i in range(part.size):
            out[i] = np.uint8(np.signbit(part[i])) | np.uint8(2 if abs(part[i]) > border else 0)
            among = np.int32(among + (abs(part[i]) > border))
        mean = small / max(part.size - int(among), 1)
        scales[2 * index], scales[2 * index + 1] = mean, big / max(int(among), 1)
        doubtful |= bool(np.float32(exact * (1 - margin)) != np.float32(exact * (1 + margin)))
        if np.float32(mean * (1 - margin)) != np.float32(mean * (1 + margin)):
            for value in part:
                doubtful |= value != 0 and not small < abs(value) * _EXACT
    quads = wide.view(np.uint32)
    for i in range(codes.size):
        codes[i] = np.uint32(quads[i] * PACK) >> 24
    return doubtful


def decode_two_bits(scales: Array, codes: Array, values: Array, block: int) -> None:
    use_wide_vectors()
    levels, bits = scales.view(np.uint32), values.view(np.uint32)
    quads = np.empty(codes.size, np.uint32)
    for i in range(codes.size):
        code = np.uint32(codes[i])
        quads[i] = code | code << 6 | code << 12 | code << 18
    wide = quads.view(np.uint8)
    for index in range(levels.size // 2):
        small, big = levels[2 * index], levels[2 * index + 1]
        part = wide[index * block : (index + 1) * block]
        out = bits[index * block : (index + 1) * block]
        for i in range(out.size):
            out[i] = (big if part[i] & 2 else small) ^ np.uint32(np.uint32(part[i]) << 31)


def encode_sign(values: Array, scales: Array, codes: Array, block: int) -> bool:
    use_wide_vectors()
    margin, doubtful = (block + 8) * _MARGIN, False
    for index in range(scales.size):
        part = values[index * block : (index + 1) * block]
        total = 0.0
        for i in range(part.size):
            total += np.float64(abs(part[i]))
        scales[index] = mean = total / part.size
        if np.float32(mean * (1 - margin)) != np.float32(mean * (1 + margin)):
            for value in part:
                doubtful |= value != 0 and not total < abs(value) * _EXACT
    wide = np.zeros(8 * codes.size, np.uint8)
    for i in range(values.size):
        wide[i] = values[i] < 0
    octets = wide.view(np.uint64)
    for i in range(codes.size):
        codes[i] = octets[i] * _PACK_BITS >> np.uint64(56)
    return doubtful


def decode_sign(scales: Array, codes: Array, values: Array, block: int) -> None:
    use_wide_vectors()
    octets = np.empty(codes.size, np.uint64)
    for i in range(codes.size):
        octets[i] = codes[i] * _EVERY_BYTE & _BIT_OF_BYTE
    wide = octets.view(np.uint8)
    for index in range(scales.size):
        scale = scales[index]
        part = wide[index * block : (index + 1) * block]
        out = values[index * block : (index + 1) * block]
        for i in range(out.size):
            out[i] = -scale if part[i] and scale == scale else scale
