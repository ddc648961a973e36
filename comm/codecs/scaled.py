"""Codecs that store values in 1 to 8 bits, with one or two scales for each block.

A message has the float32 scales of all blocks, then the codes; the last block may be shorter. If a
value of a block is not finite, neither is its scale, so none of the decoded values is finite.

Sources: int8 as in Dettmers et al. (arXiv 2110.02861), with linear steps; E5M2 for gradients as in
Micikevicius et al. (arXiv 2209.05433), without its special values; E3M0 as in Streaming DiLoCo
(arXiv 2501.18512), which does not specify zero; two bits with Max's threshold for normally
distributed values (Quantizing for minimum distortion, 1960), but levels computed from each block;
the scaled sign of Karimireddy et al. (arXiv 1901.09847).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from copy import copy
from typing import Any

import numpy as np

from .. import native
from ..dtypes import require_integer
from .codec import Array, Message, as_float32, require_floats

_BLOCK = 256
# Blocks per call of a kernel or of numpy, which bounds the temporary arrays.
_AT_ONCE = 512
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
# This factor moves the codes of 2 bits in all bytes of an integer to its highest byte.
PACK = np.uint32(0x0104_1040)
_SIGN = np.uint32(1 << 31)
# For each byte, a row with the meaning of its codes: two factors, eight signs, or four masks that
# have the sign bit of a negative value, and all other bits of a large one.
_BYTES = np.arange(256)[:, None]
_PAIRS = POWERS[_BYTES >> np.arange(0, 8, 4) & 15]
_SIGNS = np.array([1, -1], np.float32)[_BYTES >> np.arange(8) & 1]
_MASKS = np.array([0, _SIGN, ~_SIGN, 0xFFFF_FFFF], np.uint32)[_BYTES >> np.arange(0, 8, 2) & 3]


class Scaled(ABC):
    """Base class of codecs with a scale for each block.

    Attributes:
        bits: bits per value.
        scales: scales per block.
        block: values per block.
    """

    bits: int
    scales: int = 1
    # The codec's ``Format`` in ``comm/native/codecs.h``.
    _kernel: int | None = None

    def __init__(self, block: int = _BLOCK) -> None:
        """
        Raises:
            ValueError: unless ``block`` is a positive multiple of 8.
        """
        self.block = require_integer("block", block)
        if block < 8 or block % 8:
            raise ValueError(f"block must be a positive multiple of 8, got {block}")
        self.name = f"{type(self).__name__.lower()}({block})"

    @property
    def loops(self) -> int | None:
        """The number of this codec's kernels; None in a subclass, which may encode otherwise."""
        number: int | None = vars(type(self)).get("_kernel")
        return number

    def check(self, dtype: np.dtype[Any], count: int) -> None:
        require_floats(self.name, dtype)

    def encoded_bytes(self, count: int) -> int:
        return self._scale_bytes(count) + -(-count * self.bits // 8)

    def encode(self, values: Array, message: Message) -> None:
        for part, scales, codes in self._runs(values, message):
            wide = as_float32(part)
            is_encoded = False
            if native.kernels and (number := self.loops):
                wide = np.ascontiguousarray(wide)
                is_encoded = native.kernels.encode_scaled((number, self.block), wide, scales, codes)
            if not is_encoded:
                self._encode(wide, scales, codes)

    def decode(self, message: Message, values: Array) -> None:
        for part, scales, codes in self._runs(values, message):
            is_usable = part.dtype == np.float32 and part.flags.c_contiguous
            wide = part if is_usable else np.empty(part.size, np.float32)
            if native.kernels and (number := self.loops):
                native.kernels.decode_scaled((number, self.block), scales, codes, wide)
            else:
                self._decode(scales, codes, wide)
            if wide is not part:
                part[...] = wide

    def places(self, count: int, start: int, stop: int) -> tuple[int, int, int, int]:
        """In a message of ``count`` values, the first and last bytes of some scales, then codes.

        These are of the values from ``start``, which begins a block, to ``stop``.
        """
        codes = self._scale_bytes(count)
        first, last = codes + start * self.bits // 8, codes + -(-stop * self.bits // 8)
        return self._scale_bytes(start), self._scale_bytes(stop), first, last

    def _runs(self, values: Array, message: Message) -> list[tuple[Array, Array, Message]]:
        """Divides the values into runs of whole blocks, each with its scales and codes."""
        # Random numbers are drawn for all values at once.
        count, found = values.size, []
        length = _AT_ONCE * self.block if self.loops else max(count, 1)
        for start in range(0, count, length):
            stop = min(start + length, count)
            a, b, c, d = self.places(count, start, stop)
            found.append((values[start:stop], message[a:b].view(np.float32), message[c:d]))
        return found

    def _scale_bytes(self, count: int) -> int:
        return 4 * self.scales * -(-count // self.block)

    def _blocks(self, values: Array) -> Array:
        """The values as blocks, shape ``(blocks, block)``; the last is padded with zeros."""
        blocks = -(-values.size // self.block)
        if values.size == blocks * self.block:
            return values.reshape(blocks, self.block)
        filled = np.zeros(blocks * self.block, values.dtype)
        filled[: values.size] = values
        return filled.reshape(blocks, self.block)

    def _lengths(self, count: int) -> Array:
        """The length of each block, shape ``(blocks,)``, float64."""
        lengths = np.full(-(-count // self.block), float(self.block))
        if count % self.block:
            lengths[-1] = count % self.block
        return lengths

    def _pieces(self, values: Array, scales: Array) -> list[tuple[Array, Array]]:
        """The whole blocks and the shorter last one, each as a view of rows, with the scales."""
        whole = values.size // self.block
        end, scales = whole * self.block, scales.reshape(-1, self.scales)
        pieces = [(values[:end].reshape(whole, self.block), scales[:whole])]
        return pieces if end == values.size else [*pieces, (values[None, end:], scales[whole:])]

    def _decode_by_table(self, table: Array, scales: Array, codes: Message, values: Array) -> None:
        """Multiplies the scales by the factors that ``table`` has in the row of each byte."""
        _look_up(table, codes, values)
        self._scale(values, scales)

    def _scale(self, values: Array, scales: Array) -> None:
        with np.errstate(all="ignore"):
            for rows, scale in self._pieces(values, scales):
                rows *= scale

    def _ratios(self, values: Array, scales: Array) -> Array:
        """Sets each scale to its block's largest magnitude; returns the bits of all over theirs."""
        ratios = np.abs(self._blocks(values))
        with np.errstate(all="ignore"):
            scales[...] = ratios.max(axis=1)
            ratios /= scales[:, None]
        ratios[scales == 0], ratios[~np.isfinite(scales)] = 0, 1
        return ratios.reshape(-1)[: values.size].view(np.int32)

    @abstractmethod
    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """Fills the scales, shape ``(blocks * self.scales,)``, and the codes, in numpy."""

    @abstractmethod
    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        """Fills the values, float32."""


class Int8(Scaled):
    """8 bits per value: 255 equal steps, scaled to the largest magnitude of each block.

    With ``stochastic``, values are rounded up or down at random so that the expected decoded value
    is the original.
    """

    bits = 8
    _kernel = 1

    def __init__(self, block: int = _BLOCK, *, stochastic: bool = False, seed: int = 0) -> None:
        super().__init__(block)
        self._stochastic, self._seed, self._key = stochastic, require_integer("seed", seed), 0
        if stochastic:
            self.name = f"int8({block}, stochastic, seed {seed})"

    @property
    def loops(self) -> int | None:
        return None if self._stochastic else super().loops

    def keyed(self, key: int) -> Int8:
        if not self._stochastic:
            return self
        made = copy(self)
        made._key = key
        return made

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """``scale = max |x| / 127``, ``code = round(x / scale)``; 1 if the scale is not finite."""
        blocks = self._blocks(values)
        with np.errstate(all="ignore"):
            rows = np.abs(blocks)
            scales[...] = rows.max(axis=1) / np.float32(127)
            # Subnormal scales are too coarse.
            scales[scales < LEAST] = 0
            exact = np.divide(blocks, scales[:, None], out=rows).reshape(-1)[: values.size]
            if self._stochastic:
                random = np.random.Generator(np.random.Philox(key=[self._seed, self._key]))
                exact += random.random(values.size, np.float32)
                np.clip(np.floor(exact), -127, 127, out=exact)
            rows[scales == 0], rows[~np.isfinite(scales)] = 0, 1
            codes.view(np.int8)[...] = np.rint(exact, out=exact)

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        values[...] = codes.view(np.int8)
        self._scale(values, scales)


class E5M2(Scaled):
    """8 bits per value, as floating-point numbers relative to the block's largest magnitude.

    Every value above 1e-9 of that magnitude is off by at most a ninth. This suits gradients for
    Adam, which makes small ones count as much as large ones; ``Int8`` would round them to zero.
    """

    bits = 8
    _kernel = 2

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """``scale = max |x|``; the code is 128 · sign + k, where k = 127 is 1 and k = 0 is 0."""
        bits = self._ratios(values, scales)
        bits += (1 << 20) - (E5M2_BIAS << 21)
        bits >>= 21
        codes[...] = np.clip(bits, 0, 127, out=bits)
        codes |= np.signbit(values).view(np.uint8) * np.uint8(128)

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        self._decode_by_table(E5M2_VALUES, scales, codes, values)


class E3M0(Scaled):
    """4 bits per value: a sign and a power of two, relative to the block's largest magnitude.

    Magnitudes are rounded to the nearest of ``scale · {1, 1/2, …, 1/64, 0}``.
    """

    bits = 4
    _kernel = 3

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """``scale = max |x|``; the code is 8 · sign + k for ``scale / 2^k``, and k = 7 for 0.

        Each byte has two codes, the first in its lower half.
        """
        wide = np.zeros(values.size + values.size % 2, np.uint8)
        bits, powers = self._ratios(values, scales), wide[: values.size]
        is_zero = bits < SMALLEST
        # The exponent, and the first mantissa bit, which tells whether it is above 1.5.
        bits += 1 << 22
        bits >>= 23
        powers[...] = np.clip(np.subtract(127, bits, out=bits), 0, 6, out=bits)
        powers += is_zero.view(np.uint8)
        powers |= np.signbit(values).view(np.uint8) * np.uint8(8)
        pairs = wide.view("<u2")
        codes[...] = pairs | pairs >> 4

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        self._decode_by_table(_PAIRS, scales, codes, values)


class TwoBit(Scaled):
    """2 bits per value: a sign, and whether the magnitude is small or large.

    Each class is decoded to its mean magnitude in the block:

        large if |x| > 0.9816 · sqrt(mean of x²)
        C(x) = sign(x) · mean of |x| over the class

    For a block of ``d`` values, |x - C(x)|² is at most (1 - 1/d) |x|². The threshold is optimal for
    normally distributed values.
    """

    bits = 2
    scales = 2
    _kernel = 4

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        with np.errstate(all="ignore"):
            sizes = np.abs(self._blocks(values))
            lengths = self._lengths(values.size)
            squares = np.square(sizes, dtype=np.float64).sum(axis=1)
            border = (BORDER * np.sqrt(squares / lengths)).astype(np.float32)
            # If a value is not finite, none is above the border, and all share its scale.
            large = sizes > border[:, None]
            among = large.sum(axis=1, dtype=np.int32)
            levels = scales.reshape(-1, 2)
            # Sum both classes: subtracting one sum from the total would lose small values next to
            # a spike. Select by bits, since infinity times zero is NaN; np.where is 5 times slower.
            big = (sizes.view(np.uint32) * large).view(np.float32)
            small_sum = (sizes - big).sum(axis=1, dtype=np.float64)
            levels[:, 0] = small_sum / np.maximum(lengths - among, 1)
            levels[:, 1] = big.sum(axis=1, dtype=np.float64) / np.maximum(among, 1)
        wide = np.zeros(4 * codes.size, np.uint8)
        wide[: values.size] = large.reshape(-1)[: values.size]
        wide += wide
        wide[: values.size] |= np.signbit(values)
        codes[...] = wide.view("<u4") * PACK >> 24

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        bits = values.view(np.uint32)
        _look_up(_MASKS, codes, bits)
        for rows, levels in self._pieces(bits, scales.view(np.uint32)):
            rows &= levels[:, :1] ^ levels[:, 1:] | _SIGN
            rows ^= levels[:, :1]


class Sign(Scaled):
    """1 bit per value: its sign, with the mean magnitude of each block; zero counts as positive."""

    bits = 1
    _kernel = 5

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        with np.errstate(all="ignore"):
            blocks = np.abs(self._blocks(values)).astype(np.float64)
            scales[...] = blocks.sum(axis=1) / self._lengths(values.size)
        codes[...] = np.packbits(values < 0, bitorder="little")

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        self._decode_by_table(_SIGNS, scales, codes, values)


def _look_up(table: Array, codes: Message, values: Array) -> None:
    """Fills the values with the row of the table for each byte."""
    if values.size == codes.size * table[0].size and values.flags.c_contiguous:
        # Only the default mode needs a buffer.
        table.take(codes, axis=0, out=values.reshape(-1, *table.shape[1:]), mode="wrap")
    else:
        values[...] = table.take(codes, axis=0).reshape(-1)[: values.size]
