"""The codecs of ``comm/codecs/scaled.py`` in torch's operations, for the chunks of a message.

Each chunk is padded to whole blocks, so that all are encoded at once. Decoding has the bits of
numpy. So has encoding, unless the order of a sum in float64 changes a scale, which does no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from copy import copy
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from localsgd.comm.codecs import E3M0, E5M2, Codec, Int8, Scaled, Sign, TwoBit
from localsgd.comm.codecs.scaled import BORDER, E5M2_BIAS, LEAST, SMALLEST
from localsgd.comm.communicator import Array
from localsgd.comm.reduction.batches import offsets_of
from localsgd.torch.device.transfers import to_device, to_host

# Takes blocks and their lengths, shapes ``(n, block)`` and ``(n, 1)``. Returns their scales and
# codes, shapes ``(n, scales)`` and ``(n, block)``.
type _Encoder = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]


def runs_on_devices(codec: Codec) -> bool:
    """False for random rounding, for sparse codecs and casts, and for a program's own."""
    return isinstance(codec, Scaled) and codec.loops is not None


class DeviceCodec:
    """A codec on one device. Its *rows* are bytes with the scales and codes of a padded chunk."""

    def __init__(self, codec: Scaled, device: torch.device) -> None:
        self._codec = codec
        self._device = device
        self._factors = self._upload(_factors_of(codec))

    def encode(self, values: Tensor, lengths: Sequence[int]) -> Tensor:
        """The rows for chunks of these lengths."""
        codec = self._codec
        width = self._width(lengths)
        zeros = torch.zeros(width, dtype=torch.float32, device=self._device)
        chunks = torch.split(values.float(), [*lengths])
        padding = {count: zeros[count:] for count in set(lengths)}
        padded = torch.cat([*chain(*zip(chunks, map(padding.__getitem__, lengths), strict=True))])
        counts = np.subtract.outer(lengths, range(0, width, codec.block)).clip(1, codec.block)

        encoder = _ENCODERS[type(codec)]
        blocks = padded.view(-1, codec.block)
        scales, codes = encoder(blocks, self._upload(counts.astype(np.int32).reshape(-1, 1)))
        packed, *others = codes.view(-1, 8 // codec.bits).unbind(1)
        for position, other in enumerate(others, 1):
            packed = packed | other << position * codec.bits
        fields = scales.contiguous().view(torch.uint8), packed
        return torch.cat([field.reshape(len(lengths), -1) for field in fields], 1)

    def decode(self, rows: Tensor, lengths: Sequence[int]) -> Tensor:
        """The float32 values of rows."""
        codec = self._codec
        width = self._width(lengths)
        split = codec.places(width, 0, width)[1]
        scales = rows[:, :split].flatten().clone().view(torch.float32).view(-1, codec.scales)
        codes = rows[:, split:].flatten().int()
        factors = self._factors.index_select(0, codes).view(-1, codec.block)
        if codec.scales == 2:
            values = torch.where(factors.abs() == 2, scales[:, 1:], scales[:, :1]) * factors.sign()
        else:
            values = factors * scales
        sizes = chain(*((count, width - count) for count in lengths))
        return torch.cat(torch.split(values.view(-1), [*sizes])[::2])

    def download(self, rows: Tensor, lengths: Sequence[int], message: Array) -> None:
        """Fills the host's message with rows, for which it waits."""
        on_host = to_host([rows])[0].numpy()
        for in_rows, in_message in self._fields(lengths):
            message[in_message] = on_host[in_rows]

    def upload(self, message: Array, lengths: Sequence[int]) -> Tensor:
        """The rows of a message."""
        rows = np.zeros((len(lengths), self._codec.encoded_bytes(self._width(lengths))), np.uint8)
        for in_rows, in_message in self._fields(lengths):
            rows[in_rows] = message[in_message]
        return self._upload(rows)

    def _fields(self, lengths: Sequence[int]) -> Iterator[tuple[tuple[int, slice], slice]]:
        """Where the scales and the codes of each chunk are in the rows, and in the message."""
        codec = self._codec
        width = self._width(lengths)
        codes_start = codec.places(width, 0, width)[1]
        for row, (count, start) in enumerate(
            zip(lengths, offsets_of(codec, lengths), strict=False)
        ):
            _, split, _, end = codec.places(count, 0, count)
            yield (row, slice(0, split)), slice(start, start + split)
            in_row = slice(codes_start, codes_start + end - split)
            yield (row, in_row), slice(start + split, start + end)

    def _width(self, lengths: Sequence[int]) -> int:
        """The length of a padded chunk."""
        block = self._codec.block
        return -(-max(lengths) // block) * block

    def _upload(self, array: Array) -> Tensor:
        return to_device([torch.from_numpy(array)], [self._device])[0]


def _factors_of(codec: Scaled) -> Array:
    """For each byte, a row with the values of its codes if the scales are 1 and 2."""
    one_block = copy(codec)
    one_block.block = 256 * 8 // codec.bits
    scales = np.array([1, 2], np.float32)[: codec.scales]
    message = np.concatenate([scales.view(np.uint8), np.arange(256, dtype=np.uint8)])
    values = np.empty(one_block.block, np.float32)
    one_block.decode(message, values)
    return values.reshape(256, -1)


def _int8(blocks: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
    # For a number on the host, CUDA would multiply by the reciprocal, which gives other bits.
    scales = blocks.abs().amax(1, keepdim=True) / blocks.new_full((), 127)
    scales.masked_fill_(scales < float(LEAST), 0)
    return scales, _divided(blocks, scales).round_().to(torch.int8).view(torch.uint8)


def _e5m2(blocks: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
    scales, bits = _ratios(blocks)
    codes = (bits + (1 << 20) - (E5M2_BIAS << 21) >> 21).clamp_(0, 127)
    return scales, codes.to(torch.uint8) | _bytes(blocks.signbit()) << 7


def _e3m0(blocks: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
    scales, bits = _ratios(blocks)
    powers = (127 - (bits + (1 << 22) >> 23)).clamp_(0, 6).to(torch.uint8)
    return scales, powers + _bytes(bits < SMALLEST) | _bytes(blocks.signbit()) << 3


def _two_bit(blocks: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
    sizes = blocks.abs()
    squares = sizes.double().square_().sum(1, keepdim=True)
    is_large = sizes > (BORDER * (squares / counts).sqrt_()).float()
    large_counts = is_large.sum(1, keepdim=True)
    small = _sums(sizes.masked_fill(is_large, 0)) / (counts - large_counts).clamp_(min=1)
    large = _sums(sizes.masked_fill_(~is_large, 0)) / large_counts.clamp_(min=1)
    return torch.cat([small, large], 1).float(), _bytes(is_large) << 1 | _bytes(blocks.signbit())


def _sign(blocks: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
    return (_sums(blocks.abs()) / counts).float(), _bytes(blocks < 0)


def _ratios(blocks: Tensor) -> tuple[Tensor, Tensor]:
    """The largest magnitude of each block, and the bits of all magnitudes over theirs."""
    sizes = blocks.abs()
    scales = sizes.amax(1, keepdim=True)
    return scales, _divided(sizes, scales).view(torch.int32)


def _divided(blocks: Tensor, scales: Tensor) -> Tensor:
    """0 in blocks whose scale is 0, and 1 in those whose scale is not finite."""
    return (blocks / scales).masked_fill_(scales == 0, 0).masked_fill_(~scales.isfinite(), 1)


def _sums(blocks: Tensor) -> Tensor:
    return blocks.sum(1, keepdim=True, dtype=torch.float64)


def _bytes(flags: Tensor) -> Tensor:
    return flags.view(torch.uint8)


_ENCODERS: dict[type, _Encoder] = {
    Int8: _int8,
    E5M2: _e5m2,
    E3M0: _e3m0,
    TwoBit: _two_bit,
    Sign: _sign,
}
