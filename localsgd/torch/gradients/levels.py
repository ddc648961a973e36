"""The codec of ``comm/codecs/levels.py`` in torch's operations, for many matrices at once.

Nothing here waits for the device. Each operation rounds once, and none divides by a number of the
host, for which CUDA would multiply by the reciprocal.
"""

from __future__ import annotations

import torch
from torch import Tensor

from localsgd.comm.codecs.levels import (
    COLUMN_BIAS,
    COLUMN_SHIFT,
    GAINS,
    MANTISSA,
    NOISE_UNIT,
    PEAKED,
    SPACINGS,
    TINY,
    Levels,
    hashed,
)

_TINY = float(TINY)


def encode(codec: Levels, matrices: Tensor, records: Tensor) -> None:
    """Writes matrices, shape ``(n, height, width)``, to zeros, shape ``(n, record_bytes)``."""
    _, height, width = matrices.shape
    factors, columns, codes = codec.fields(records, height, width)
    sizes = _rounded(_sums(matrices.abs().float(), 2) * (1 / width)) + _TINY
    sizes.masked_fill_(sizes.isinf(), torch.nan)
    total = _sums(sizes, 1)
    seeds = _seeds_of(matrices).masked_fill_(total.isnan(), 0)
    relative = matrices.float() * sizes.reciprocal()
    roots = (_sums(relative * matrices.float(), 1) / total).sqrt_().float().nan_to_num_(1)[:, 0]
    columns.copy_(
        ((roots.view(torch.int32) - COLUMN_BIAS >> COLUMN_SHIFT - 1) + 1 >> 1).clamp_(0, 255)
    )
    column_sizes = _sizes_of(columns)
    inverses = column_sizes.reciprocal().masked_fill_(column_sizes == 0, 0)

    if codec.bits == 4:
        rounded, factor = _at_random(relative.mul_(inverses), seeds, 7)
        signs: Tensor | int = 0x8000
    else:
        nearest, factor, has_zeros, has_peaks = _to_nearest(relative, column_sizes, inverses)
        rounded, step = _at_random(relative.mul_(inverses), seeds, 1)
        rounded = rounded.where(has_peaks, nearest)
        factor = step.where(has_peaks, factor)
        signs = (has_zeros | has_peaks) * 0x8000
    signed = (_rounded(factor * sizes).view(torch.int32) >> 16) - signs
    factors.view(torch.int16).copy_(signed[..., 0])

    codes = codes.unflatten(1, (height, -1))
    for place, part in enumerate(torch.split(rounded, codes.shape[2], 2)):
        codes[..., : part.shape[2]].add_(part, alpha=1 << codec.bits * place)


def decode(codec: Levels, records: Tensor, share: float, height: int, width: int) -> Tensor:
    """``share`` times the matrices of records, in float32."""
    factors, columns, codes = codec.fields(records, height, width)
    factors = factors.view(torch.int16)[..., None]
    codes = codes.unflatten(1, (height, -1))
    wide = torch.cat([codes >> shift for shift in range(0, 8, codec.bits)], 2)[..., :width]
    values = (wide & (1 << codec.bits) - 1) - _by_kind(factors < 0, codec.tops) * 0.5
    values *= ((factors & 0x7FFF).int() << 16).view(torch.float32) * share
    return values.mul_(_sizes_of(columns))


def _to_nearest(relative: Tensor, columns: Tensor, inverses: Tensor) -> tuple[Tensor, ...]:
    magnitudes = (relative * inverses).abs_()
    counts = (magnitudes != 0).sum(2, keepdim=True, dtype=torch.int32)
    has_zeros = counts < (columns > 0).sum(2, keepdim=True)
    mean = _rounded(_sums(magnitudes, 2) / counts.clamp(min=1))
    weighted = _sums(magnitudes.mul_(relative * relative), 2)
    del magnitudes
    energy = _sums(relative * relative, 2)
    large = _rounded(weighted / (energy + _TINY))
    top = _by_kind(has_zeros, (3, 2))
    step = mean.maximum(large * 0.5) * _by_kind(has_zeros, SPACINGS) + _TINY
    rounded = (relative * inverses).mul_(step.reciprocal()).add_(top * 0.5).round_()
    codes = rounded.nan_to_num_(0).clamp_(torch.zeros_like(top), top).to(torch.uint8)
    overlap = _sums(rounded.sub_(top * 0.5).mul_(columns).mul_(relative), 2)
    factor = (energy / (overlap + _TINY)).float().clamp_(step * GAINS[0], step * GAINS[1])
    return codes, factor, has_zeros, large > mean * PEAKED


def _at_random(values: Tensor, seeds: Tensor, middle: int) -> tuple[Tensor, Tensor]:
    """Overwrites the values."""
    step = values.abs().amax(2, keepdim=True) * (1 / middle) + _TINY
    row_keys = hashed(seeds + _indexes(values, 1)[:, None])
    column_keys = hashed(_indexes(values, 2)) | 1
    # The product with a power of two is exact, so it may be fused.
    values.mul_(step.reciprocal()).add_((row_keys * column_keys).float(), alpha=NOISE_UNIT)
    return values.round_().add_(middle).nan_to_num_(0).clamp_(0, 2 * middle).to(torch.uint8), step


def _seeds_of(matrices: Tensor) -> Tensor:
    """Shape ``(n, 1, 1)``."""
    checksums = (matrices.float().view(torch.int32) & MANTISSA).sum(2, dtype=torch.int32)
    hashes: Tensor = hashed(checksums + _indexes(matrices, 1))
    return hashes.sum(1, dtype=torch.int32)[:, None, None]


def _indexes(values: Tensor, dim: int) -> Tensor:
    return torch.arange(values.shape[dim], dtype=torch.int32, device=values.device)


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
