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
from collections.abc import Callable
from copy import copy
from typing import Any

import numpy as np

from ..dtypes import require_integer
from . import scaled_loops as loops
from .codec import Array, Message, as_float32, loop_for, require_floats
from .scaled_loops import BORDER, E5M2_BIAS, LEAST, PACK, SMALLEST

_BLOCK = 256
_POWERS = np.array([sign * power for sign in (1, -1) for power in (*2.0 ** -np.arange(7), 0)], "f4")
_MAGNITUDES = np.array([0, *(np.arange(1, 128) + E5M2_BIAS << 21)], np.int32).view(np.float32)
_FLOATS = np.concatenate([_MAGNITUDES, -_MAGNITUDES])
_SIGN = np.uint32(1 << 31)
# For each byte, a row with the meaning of its codes: two factors, eight signs, or four masks that
# have the sign bit of a negative value, and all other bits of a large one.
_BYTES = np.arange(256)[:, None]
_PAIRS = _POWERS[_BYTES >> np.arange(0, 8, 4) & 15]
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

    def __init__(self, block: int = _BLOCK) -> None:
        """
        Raises:
            ValueError: unless ``block`` is a positive multiple of 8.
        """
        self.block = require_integer("block", block)
        if block < 8 or block % 8:
            raise ValueError(f"block must be a positive multiple of 8, got {block}")
        self.name = f"{type(self).__name__.lower()}({block})"

    def check(self, dtype: np.dtype[Any], count: int) -> None:
        require_floats(self.name, dtype)

    def encoded_bytes(self, count: int) -> int:
        return self._scale_bytes(count) + -(-count * self.bits // 8)

    def encode(self, values: Array, message: Message) -> None:
        scales, codes = self._split(message, values.size)
        self._encode(as_float32(values), scales, codes)

    def decode(self, message: Message, values: Array) -> None:
        scales, codes = self._split(message, values.size)
        if values.dtype == np.float32:
            self._decode(scales, codes, values)
        else:
            wide = np.empty(values.size, np.float32)
            self._decode(scales, codes, wide)
            values[...] = wide

    def _split(self, message: Message, count: int) -> tuple[Array, Message]:
        end = self._scale_bytes(count)
        return message[:end].view(np.float32), message[end:]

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

    def _spread(self, scales: Array, count: int) -> Array:
        """The scale of each value, shape ``(count,)``."""
        return np.repeat(scales, self.block)[:count]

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
        factors = table.take(codes, axis=0).reshape(-1)[: values.size]
        with np.errstate(all="ignore"):
            for rows, scale in self._pieces(factors, scales):
                rows *= scale
        values[...] = factors

    @abstractmethod
    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """Fills the scales, shape ``(blocks * self.scales,)``, and the codes."""

    @abstractmethod
    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        """Fills the values, float32."""


class Int8(Scaled):
    """8 bits per value: 255 equal steps, scaled to the largest magnitude of each block.

    With ``stochastic``, values are rounded up or down at random so that the expected decoded value
    is the original.
    """

    bits = 8

    def __init__(self, block: int = _BLOCK, *, stochastic: bool = False, seed: int = 0) -> None:
        super().__init__(block)
        self._stochastic, self._seed, self._key = stochastic, require_integer("seed", seed), 0
        if stochastic:
            self.name = f"int8({block}, stochastic, seed {seed})"

    def keyed(self, key: int) -> Int8:
        made = copy(self)
        made._key = key
        return made

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """``scale = max |x| / 127``, ``code = round(x / scale)``; 1 if the scale is not finite."""
        steps = codes.view(np.int8)
        loop = None if self._stochastic else loop_for(values.size, loops.encode_int8)
        if loop is not None:
            loop(values, scales, steps, self.block)
            return
        with np.errstate(all="ignore"):
            scales[...] = np.abs(self._blocks(values)).max(axis=1) / np.float32(127)
            # Subnormal scales are too coarse.
            scales[scales < LEAST] = 0
            spread = self._spread(scales, values.size)
            exact = values / spread
            if self._stochastic:
                random = np.random.Generator(np.random.Philox(key=[self._seed, self._key]))
                exact = np.floor(exact + random.random(values.size, np.float32))
            exact[spread == 0] = 0
            exact[~np.isfinite(spread)] = 1
            steps[...] = np.clip(np.rint(exact), -127, 127)

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        steps, loop = codes.view(np.int8), loop_for(values.size, loops.decode_int8)
        if loop is not None:
            loop(scales, steps, values, self.block)
            return
        with np.errstate(all="ignore"):
            np.multiply(steps, self._spread(scales, values.size), out=values, dtype=np.float32)


class E5M2(Scaled):
    """8 bits per value, as floating-point numbers relative to the block's largest magnitude.

    Every value above 1e-9 of that magnitude is off by at most a ninth. This suits gradients for
    Adam, which makes small ones count as much as large ones; ``Int8`` would round them to zero.
    """

    bits = 8

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """``scale = max |x|``; the code is 128 · sign + k, where k = 127 is 1 and k = 0 is 0."""
        loop = loop_for(values.size, loops.encode_e5m2)
        if loop is not None:
            loop(values, scales, codes, self.block)
            return
        with np.errstate(all="ignore"):
            ratios = np.abs(self._blocks(values))
            scales[...] = ratios.max(axis=1)
            ratios /= scales[:, None]
        ratios[scales == 0], ratios[~np.isfinite(scales)] = 0, 1
        bits = ratios.reshape(-1)[: values.size].view(np.int32)
        codes[...] = np.maximum((bits + (1 << 20) >> 21) - E5M2_BIAS, 0)
        codes |= np.signbit(values).view(np.uint8) << 7

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        loop = loop_for(values.size, loops.decode_e5m2)
        if loop is not None:
            loop(scales, codes, values, self.block, _FLOATS)
        else:
            self._decode_by_table(_FLOATS, scales, codes, values)


class E3M0(Scaled):
    """4 bits per value: a sign and a power of two, relative to the block's largest magnitude.

    Magnitudes are rounded to the nearest of ``scale · {1, 1/2, …, 1/64, 0}``.
    """

    bits = 4

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        """``scale = max |x|``; the code is 8 · sign + k for ``scale / 2^k``, and k = 7 for 0.

        Each byte has two codes, the first in its lower half.
        """
        wide = np.zeros(values.size + values.size % 2, np.uint8)
        loop = loop_for(values.size, loops.encode_e3m0)
        if loop is not None:
            loop(values, scales, wide[: values.size], self.block)
        else:
            with np.errstate(all="ignore"):
                scales[...] = np.abs(self._blocks(values)).max(axis=1)
                spread = self._spread(scales, values.size)
                bits = (np.abs(values) / spread).view(np.int32)
            # The exponent, and the first mantissa bit, which tells whether it is above 1.5.
            power = 127 - (bits >> 23) - (bits >> 22 & 1)
            power = np.where(bits >= SMALLEST, np.minimum(power, 6), 7)
            power[spread == 0] = 7
            power[~np.isfinite(spread)] = 0
            wide[: values.size] = power | np.signbit(values) << 3
        pairs = wide.view("<u2")
        codes[...] = pairs | pairs >> 4

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        loop = loop_for(values.size, loops.decode_e3m0)
        if loop is not None:
            loop(scales, codes, values, self.block, _POWERS)
        else:
            self._decode_by_table(_PAIRS, scales, codes, values)


class _OfMeans(Scaled):
    """Base class of codecs whose scales are means, summed in float64 and rounded to float32.

    A compiled loop sums in another order than numpy. It marks the rare blocks in which the order
    could change a rounded mean, and numpy encodes those again, so the bits are always numpy's.
    """

    def _encode_with(
        self, function: Callable[..., None], values: Array, scales: Array, codes: Message
    ) -> None:
        loop = loop_for(values.size, function, any_order=True)
        if loop is None:
            self._encode_in_numpy(values, scales, codes)
            return
        doubtful = np.empty(scales.size // self.scales, bool)
        # Twice the largest relative difference between two orders of a sum of positive numbers.
        margin = (self.block + 8) * 2.0**-51
        loop(values, scales, codes, self.block, margin, doubtful)
        if doubtful.any():
            again = values[self._spread(doubtful, values.size)]
            found = self._split(np.empty(self.encoded_bytes(again.size), np.uint8), again.size)
            self._encode_in_numpy(again, *found)
            scales[np.repeat(doubtful, self.scales)] = found[0]
            codes[np.repeat(doubtful, self.block * self.bits // 8)[: codes.size]] = found[1]

    @abstractmethod
    def _encode_in_numpy(self, values: Array, scales: Array, codes: Message) -> None:
        """As ``_encode``; it defines the result."""


class TwoBit(_OfMeans):
    """2 bits per value: a sign, and whether the magnitude is small or large.

    Each class is decoded to its mean magnitude in the block:

        large if |x| > 0.9816 · sqrt(mean of x²)
        C(x) = sign(x) · mean of |x| over the class

    For a block of ``d`` values, |x - C(x)|² is at most (1 - 1/d) |x|². The threshold is optimal for
    normally distributed values.
    """

    bits = 2
    scales = 2

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        self._encode_with(loops.encode_two_bits, values, scales, codes)

    def _encode_in_numpy(self, values: Array, scales: Array, codes: Message) -> None:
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
        loop = loop_for(values.size, loops.decode_two_bits)
        if loop is not None:
            loop(scales.view(np.uint32), codes, values.view(np.uint32), self.block)
            return
        bits = _MASKS.take(codes, axis=0).reshape(-1)[: values.size]
        for rows, levels in self._pieces(bits, scales.view(np.uint32)):
            rows &= levels[:, :1] ^ levels[:, 1:] | _SIGN
            rows ^= levels[:, :1]
        values[...] = bits.view(np.float32)


class Sign(_OfMeans):
    """1 bit per value: its sign, with the mean magnitude of each block; zero counts as positive."""

    bits = 1

    def _encode(self, values: Array, scales: Array, codes: Message) -> None:
        self._encode_with(loops.encode_sign, values, scales, codes)

    def _encode_in_numpy(self, values: Array, scales: Array, codes: Message) -> None:
        with np.errstate(all="ignore"):
            blocks = np.abs(self._blocks(values)).astype(np.float64)
            scales[...] = blocks.sum(axis=1) / self._lengths(values.size)
        codes[...] = np.packbits(values < 0, bitorder="little")

    def _decode(self, scales: Array, codes: Message, values: Array) -> None:
        loop = loop_for(values.size, loops.decode_sign)
        if loop is not None:
            loop(scales, codes, values, self.block)
        else:
            self._decode_by_table(_SIGNS, scales, codes, values)
