"""Codecs that round values to a narrower dtype.

For float16 there are compiled loops with the same bits as numpy. All rounding in them is done with
integers, which the compiler can vectorize.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import DTypeLike, NDArray

from ..compiled import loop_for
from .codec import require_floats

# Bits of float32: infinity; 2^-14, the smallest normal float16; the difference between the exponent
# biases of the two formats.
_INFINITE, _NORMAL, _APART = np.uint32(0x7F80_0000), np.uint32(0x3880_0000), np.uint32(0x3800_0000)
# The smallest float16 above zero.
_LEAST = np.float32(2.0**-24)
# Elements per strip, so that it fits the first-level cache.
_STRIP = 2048


class Cast:
    """Rounds values to a narrower floating-point dtype; values beyond its range become infinite."""

    def __init__(self, dtype: DTypeLike) -> None:
        """
        Raises:
            TypeError: if ``dtype`` is no floating-point dtype.
        """
        self._dtype = np.dtype(dtype)
        if self._dtype.kind in "iub":
            raise TypeError(
                f"dtype must be a floating-point dtype, got {self._dtype.name}; Int8() rounds to "
                "8 bits with a scale"
            )
        self.name = self._dtype.name

    def check(self, dtype: np.dtype[Any], count: int) -> None:
        require_floats(self.name, dtype)

    def encoded_bytes(self, count: int) -> int:
        return count * self._dtype.itemsize

    def encode(self, values: NDArray[Any], message: NDArray[np.uint8]) -> None:
        if not (self._has_loops(values) and _ran(_encode, values.view("u4"), message.view("u2"))):
            with np.errstate(all="ignore"):
                message.view(self._dtype)[...] = values

    def decode(self, message: NDArray[np.uint8], values: NDArray[Any]) -> None:
        if not (self._has_loops(values) and _ran(_decode, message.view("u2"), values.view("u4"))):
            values[...] = message.view(self._dtype)

    def _has_loops(self, values: NDArray[Any]) -> bool:
        return bool(self.name == "float16" and values.dtype == np.float32)


def _ran(function: Callable[..., None], source: NDArray[Any], target: NDArray[Any]) -> bool:
    """Calls a function if it is compiled; returns whether it was."""
    if (loop := loop_for(function, source, target)) is not None:
        loop(source, target)
    return loop is not None


def _encode(values: NDArray[np.uint32], codes: NDArray[np.uint16]) -> None:
    """Rounds float32 to float16, both as bits: to nearest, ties to even."""
    one, half = np.uint32(1), np.uint32(0xFFF)
    for i in range(values.size):
        bits = values[i]
        size = bits & np.uint32(0x7FFF_FFFF)
        # Round half to even. A carry from the largest finite value gives infinity.
        usual = (size - _APART + half + (size >> np.uint32(13) & one)) >> np.uint32(13)
        usual = min(usual, np.uint32(0x7C00))
        # Subnormal: the mantissa with its leading one, in units of 2^-24; 0 if it is shifted out.
        cut = min(max(np.uint32(126) - (size >> np.uint32(23)), one), np.uint32(31))
        cut = cut if size < _NORMAL else one
        digits = size & np.uint32(0x7F_FFFF) | np.uint32(0x80_0000)
        small = (digits + (one << (cut - one)) - one + (digits >> cut & one)) >> cut
        # NaN keeps its leading mantissa bits, but must not become infinity.
        odd = np.uint32(0x7C00) | (size >> np.uint32(13) & np.uint32(0x3FF))
        odd = odd + one if odd == np.uint32(0x7C00) else odd
        found = small if size < _NORMAL else usual
        found = odd if size > _INFINITE else found
        codes[i] = np.uint16(found | (bits >> np.uint32(16) & np.uint32(0x8000)))


def _decode(codes: NDArray[np.uint16], values: NDArray[np.uint32]) -> None:
    """Converts float16 to float32, both as bits."""
    numbers = np.empty(_STRIP, np.float32)
    digits = numbers.view(np.uint32)
    for start in range(0, codes.size, _STRIP):
        part, out = codes[start : start + _STRIP], values[start : start + _STRIP]
        # First convert all as subnormal numbers, which is exact; then replace the normal ones.
        for i in range(part.size):
            numbers[i] = np.float32(np.int32(part[i]) & np.int32(0x3FF)) * _LEAST
        for i in range(part.size):
            code = np.uint32(part[i])
            size = code & np.uint32(0x7FFF)
            usual = (size << np.uint32(13)) + _APART
            usual = usual + _APART if size >= np.uint32(0x7C00) else usual
            found = digits[i] if size < np.uint32(0x400) else usual
            out[i] = found | (code & np.uint32(0x8000)) << np.uint32(16)


FLOAT16 = Cast(np.float16)
BFLOAT16 = Cast(ml_dtypes.bfloat16)
