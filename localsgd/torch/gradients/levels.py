"""The codec of ``comm/codecs/levels.py`` in torch's operations, for many matrices at once.

Nothing here waits for the device. Each operation rounds once, and none divides by a number of the
host, for which CUDA would multiply by the reciprocal.
"""

from __future__ import annotations

import torch
from torch import Tensor

from localsgd.comm.codecs.levels import Levels
from localsgd.comm.codecs.levels_loops import COLUMN_BIAS, COLUMN_SHIFT, TINY

_TINY = float(TINY)


def encode(codec: Levels, matrices: Tensor, records: Tensor) -> None:
    """Writes matrices, shape ``(n, height, width)``, to zeros, shape ``(n, record_bytes)``."""
    _, height, width = matrices.shape
    factors, columns, codes = codec.fields(records, height, width)
    columns.copy_(_columns_of(matrices))
    is_used = columns[:, None] > 0
    values = matrices.float() * _sizes_of(columns).reciprocal_().masked_fill_(~is_used, 0)
    counts = (values != 0).sum(2, keepdim=True, dtype=torch.int32)
    has_zeros = counts < is_used.sum(2, keepdim=True)
    top = _by_kind(has_zeros, codec.tops)
    step = _rounded(_sums(values.abs(), 2) / counts.clamp(min=1))
    step = step * _by_kind(has_zeros, codec.spacings) + _TINY
    values *= step.reciprocal()
    rounded = (values + top * 0.5).round_().nan_to_num_(0).clamp_(torch.zeros_like(top), top)

    codes = codes.unflatten(1, (height, -1))
    for place, part in enumerate(torch.split(rounded.to(torch.uint8), codes.shape[2], 2)):
        codes[..., : part.shape[2]].add_(part, alpha=1 << codec.bits * place)

    overlap = _sums(rounded.sub_(top * 0.5).mul_(values), 2)
    factor = _rounded(_sums(values.mul_(values), 2) / (overlap + _TINY) * step)
    signed = (factor.view(torch.int32) >> 16) - has_zeros * 0x8000
    factors.view(torch.int16).copy_(signed[..., 0])


def decode(codec: Levels, records: Tensor, share: float, height: int, width: int) -> Tensor:
    """``share`` times the matrices of records, in float32."""
    factors, columns, codes = codec.fields(records, height, width)
    factors = factors.view(torch.int16)[..., None]
    codes = codes.unflatten(1, (height, -1))
    wide = torch.cat([codes >> shift for shift in range(0, 8, codec.bits)], 2)[..., :width]
    values = (wide & (1 << codec.bits) - 1) - _by_kind(factors < 0, codec.tops) * 0.5
    values *= ((factors & 0x7FFF).int() << 16).view(torch.float32) * share
    return values.mul_(_sizes_of(columns))


def _columns_of(matrices: Tensor) -> Tensor:
    _, height, width = matrices.shape
    magnitudes = matrices.abs().float()
    magnitudes *= (_rounded(_sums(magnitudes, 2) * (1 / width)) + _TINY).reciprocal_()
    means = (_sums(magnitudes, 1)[:, 0] * (1 / height)).float().nan_to_num_(1)
    return ((means.view(torch.int32) - COLUMN_BIAS >> COLUMN_SHIFT - 1) + 1 >> 1).clamp_(0, 255)


def _sizes_of(columns: Tensor) -> Tensor:
    """Shape ``(n, 1, width)``."""
    sizes = ((columns.int() << COLUMN_SHIFT) + COLUMN_BIAS) * (columns > 0)
    return sizes.view(torch.float32)[:, None]


def _by_kind(has_zeros: Tensor, numbers: tuple[float, float]) -> Tensor:
    without_zeros = torch.full_like(has_zeros, numbers[0], dtype=torch.float32)
    return without_zeros.masked_fill_(has_zeros, numbers[1])


def _sums(values: Tensor, dim: int) -> Tensor:
    return values.sum(dim, keepdim=True, dtype=torch.float64)


def _rounded(sizes: Tensor) -> Tensor:
    bits = (sizes.float().view(torch.int32) & 0x7FFF_FFFF).clamp_(max=0x7FC0_0000)
    return (bits + 0x8000 & 0x7FFF_0000).view(torch.float32)
