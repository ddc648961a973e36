"""The codec of ``comm/codecs/levels.py`` as Triton kernels: three encode, and one decodes.

A launch works on all tiles of a stack, in place, and finds them in a table of addresses. Axis 1 of
its grid is the tile. Shapes and hosts are ordinary arguments, so new ones need no compiling.

Each operation rounds once, as in numpy, since ranks without Triton must decode the same bits.
Only ``device_codec.py`` imports this module, and it checks the kernels before they are used.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from localsgd.comm.codecs import levels
from localsgd.comm.codecs.levels import Levels
from localsgd.torch.device import to_device

# The rows and columns that a program takes at a time. They have not been tuned on a GPU.
_WIDE_BLOCK = (4, 256)
_NARROW_BLOCK = (32, 32)
_COLUMN_BLOCK = (128, 16)
_WIDEST_NARROW = 96

# bfloat16 is converted by its bits, since GPUs before Ampere have no instructions for it.
_STORED_AS = {
    torch.bfloat16: tl.int16,
    torch.float16: tl.float16,
    torch.float32: tl.float32,
    torch.float64: tl.float64,
}

# Kernels can read only globals of this type.
TINY = tl.constexpr(float(levels.TINY))
COLUMN_BIAS = tl.constexpr(levels.COLUMN_BIAS)
COLUMN_SHIFT = tl.constexpr(levels.COLUMN_SHIFT)
MANTISSA = tl.constexpr(levels.MANTISSA)
NOISE_UNIT = tl.constexpr(levels.NOISE_UNIT)
PEAKED = tl.constexpr(levels.PEAKED)
SPACING_OF_4, SPACING_OF_3 = map(tl.constexpr, levels.SPACINGS)
LOWEST_GAIN, HIGHEST_GAIN = map(tl.constexpr, levels.GAINS)
HASH_1, HASH_2, HASH_3 = map(tl.constexpr, levels.HASH_FACTORS)
# Adding and subtracting it rounds to the nearest integer, and to the even one in a tie.
ROUNDER = tl.constexpr(1.5 * 2**23)


def encode(codec: Levels, tiles: Sequence[Tensor], records: Tensor) -> None:
    """See ``DeviceCodec``."""
    count = len(tiles)
    height, width = tiles[0].shape
    sizes = records.new_empty((count, height), dtype=torch.float32)
    hashes = records.new_empty((count, height), dtype=torch.int32)
    seeds = records.new_empty(count, dtype=torch.int32)
    stack = _stack_arguments(tiles)
    output = records, codec.record_bytes(height, width)
    block = _block_for(width)
    by_rows = triton.cdiv(height, block[0]), count
    by_columns = triton.cdiv(width, _COLUMN_BLOCK[1]), count
    _launch(_size_rows, by_rows, *stack, sizes, hashes, *block)
    _launch(_size_columns, by_columns, *stack, *output, sizes, hashes, seeds, *_COLUMN_BLOCK)
    _launch(_encode_rows, by_rows, *stack, *output, sizes, seeds, codec.bits, *block)


def decode_sum(
    codec: Levels, records: Tensor, shares: Mapping[int, float], tiles: Sequence[Tensor]
) -> None:
    """See ``DeviceCodec``."""
    height, width = tiles[0].shape
    block = _block_for(width)
    _launch(
        _decode_sum,
        (triton.cdiv(height, block[0]), len(tiles), triton.cdiv(width, block[1])),
        *_stack_arguments(tiles),
        records,
        codec.record_bytes(height, width),
        _table([host * records.stride(0) for host in shares], torch.int64, records.device),
        _table([*shares.values()], torch.float32, records.device),
        len(shares),
        codec.bits,
        *block,
    )


def are_interpreted() -> bool:
    """Whether ``TRITON_INTERPRET`` lets the host run the kernels."""
    return not isinstance(_decode_sum, triton.JITFunction)


def _launch(kernel: Any, grid: tuple[int, ...], *arguments: object) -> None:
    # The hash overflows on purpose, which TRITON_DEBUG would turn into an error of the device.
    kernel[grid](*arguments, enable_fp_fusion=False, sanitize_overflow=False)


def _block_for(width: int) -> tuple[int, int]:
    return _NARROW_BLOCK if width <= _WIDEST_NARROW else _WIDE_BLOCK


def _stack_arguments(tiles: Sequence[Tensor]) -> tuple[object, ...]:
    addresses = _table([tile.data_ptr() for tile in tiles], torch.int64, tiles[0].device)
    return addresses, _STORED_AS[tiles[0].dtype], *tiles[0].shape


def _table(numbers: Sequence[float], dtype: torch.dtype, device: torch.device) -> Tensor:
    return _uploaded(tuple(numbers), dtype, torch.accelerator.current_stream(device))


# DDP's buckets stay in place, so only their first pass uploads tables.
@lru_cache(maxsize=8192)
def _uploaded(numbers: tuple[float, ...], dtype: torch.dtype, stream: torch.Stream) -> Tensor:
    return to_device([torch.tensor(numbers, dtype=dtype, device="cpu")], [stream.device])[0]


def _kernel(function: Callable[..., None]) -> Any:
    """``triton.jit``, which by default compiles again if an argument is 1 or a multiple of 16."""
    parameters = inspect.signature(function).parameters.values()
    variables = [param.name for param in parameters if param.annotation is not tl.constexpr]
    return triton.jit(function, do_not_specialize=variables)


@_kernel
def _size_rows(
    addresses: tl.tensor,
    dtype: tl.constexpr,
    height: tl.tensor,
    width: tl.tensor,
    sizes: tl.tensor,
    hashes: tl.tensor,
    block_height: tl.constexpr,
    block_width: tl.constexpr,
) -> None:
    """Stores each row's mean magnitude, and a hash of its mantissas."""
    tile = _tile(addresses, dtype)
    rows = tl.program_id(0) * block_height + tl.arange(0, block_height)[:, None]
    magnitudes = tl.zeros((block_height, block_width), tl.float64)
    mantissas = tl.zeros((block_height, block_width), tl.int32)
    for start in range(0, width, block_width):
        columns = start + tl.arange(0, block_width)[None, :]
        x = _load(tile, rows, columns, height, width)
        magnitudes += tl.abs(x).to(tl.float64)
        mantissas += _bits_of(x) & MANTISSA
    size = _rounded(_row_sums(magnitudes) * (1.0 / width.to(tl.float64))) + TINY
    # Infinity becomes NaN.
    size += size - size
    place = tl.program_id(1) * height + rows
    tl.store(sizes + place, size, rows < height)
    tl.store(hashes + place, _hashed(_checksum(mantissas, 1)[:, None] + rows), rows < height)


@_kernel
def _size_columns(
    addresses: tl.tensor,
    dtype: tl.constexpr,
    height: tl.tensor,
    width: tl.tensor,
    records: tl.tensor,
    record_bytes: tl.tensor,
    sizes: tl.tensor,
    hashes: tl.tensor,
    seeds: tl.tensor,
    block_height: tl.constexpr,
    block_width: tl.constexpr,
) -> None:
    """Stores each column's byte in the record, and the seed of the tile."""
    tile = _tile(addresses, dtype)
    columns = tl.program_id(0) * block_width + tl.arange(0, block_width)
    squares = tl.zeros((block_height, block_width), tl.float64)
    size_sums = tl.zeros((block_height,), tl.float64)
    hash_sums = tl.zeros((block_height,), tl.int32)
    for start in range(0, height, block_height):
        rows = start + tl.arange(0, block_height)
        place = tl.program_id(1) * height + rows
        size = tl.load(sizes + place, rows < height, 0.0)
        x = _load(tile, rows[:, None], columns[None, :], height, width)
        squares += (x * _inverse(size)[:, None] * x).to(tl.float64)
        size_sums += size.to(tl.float64)
        hash_sums += tl.load(hashes + place, rows < height, 0)
    total = tl.sum(size_sums, 0)
    root = tl.sqrt(tl.sum(squares, 0) / total).to(tl.float32)
    root = tl.where(root == root, root, 1.0)
    byte = (((_bits_of(root) - COLUMN_BIAS) >> (COLUMN_SHIFT - 1)) + 1) >> 1
    _, column_bytes, _ = _fields(records, record_bytes, height, width)
    tl.store(column_bytes + columns, _clamped(byte, 0, 255).to(tl.uint8), columns < width)
    if tl.program_id(0) == 0:
        tl.store(seeds + tl.program_id(1), tl.where(total == total, _checksum(hash_sums, 0), 0))


@_kernel
def _encode_rows(
    addresses: tl.tensor,
    dtype: tl.constexpr,
    height: tl.tensor,
    width: tl.tensor,
    records: tl.tensor,
    record_bytes: tl.tensor,
    sizes: tl.tensor,
    seeds: tl.tensor,
    bits: tl.constexpr,
    block_height: tl.constexpr,
    block_width: tl.constexpr,
) -> None:
    """Stores the codes and the factors of rows."""
    tile = _tile(addresses, dtype)
    factors, column_bytes, codes = _fields(records, record_bytes, height, width)
    rows = tl.program_id(0) * block_height + tl.arange(0, block_height)[:, None]
    size = tl.load(sizes + tl.program_id(1) * height + rows, rows < height, 0.0)
    step, energy, has_zero_level, is_random = _choose_levels(
        tile, column_bytes, rows, size, height, width, bits, block_height, block_width
    )
    middle = _middle_code(has_zero_level, bits)
    row_keys = _hashed(tl.load(seeds + tl.program_id(1)) + rows)
    inverse_size = _inverse(size)
    inverse_step = _inverse(step)

    row_bytes = tl.cdiv(width * bits, 8)
    block_bytes: tl.constexpr = block_width * bits // 8
    overlaps = tl.zeros((block_height, block_bytes), tl.float64)
    for start in range(0, row_bytes, block_bytes):
        places = start + tl.arange(0, block_bytes)[None, :]
        packed = tl.zeros((block_height, block_bytes), tl.int32)
        for part in tl.static_range(8 // bits):
            columns = tl.where(places < row_bytes, places + part * row_bytes, width)
            column_size = _column_sizes(column_bytes, columns, width)
            relative = _load(tile, rows, columns, height, width) * inverse_size
            noise = (row_keys * (_hashed(columns) | 1)).to(tl.float32) * NOISE_UNIT
            code = relative * _inverse(column_size) * inverse_step
            code += tl.where(is_random, noise, middle)
            code = (code + ROUNDER) - ROUNDER + tl.where(is_random, middle, 0.0)
            code = _clamped(tl.where(code == code, code, 0.0), 0.0, 2 * middle)
            packed |= tl.where(columns < width, code.to(tl.int32), 0) << (part * bits)
            overlaps += ((code - middle) * column_size * relative).to(tl.float64)
        is_inside = (rows < height) & (places < row_bytes)
        tl.store(codes + rows * row_bytes + places, packed.to(tl.uint8), is_inside)

    factor = step
    if bits == 2:
        fitted = (energy / (_row_sums(overlaps) + TINY)).to(tl.float32)
        fitted = _clamped(fitted, step * LOWEST_GAIN, step * HIGHEST_GAIN)
        factor = tl.where(is_random, step, fitted)
    signed = (_bits_of(_rounded(factor * size)) >> 16) | tl.where(has_zero_level, 0x8000, 0)
    tl.store(factors + rows, signed.to(tl.int16), rows < height)


@triton.jit
def _choose_levels(
    tile: tl.tensor,
    column_bytes: tl.tensor,
    rows: tl.tensor,
    size: tl.tensor,
    height: tl.tensor,
    width: tl.tensor,
    bits: tl.constexpr,
    block_height: tl.constexpr,
    block_width: tl.constexpr,
) -> tuple[tl.tensor, ...]:
    """Each row's step and Σ (x / size)², whether zero is a level, and whether it gets noise."""
    inverse_size = _inverse(size)
    peaks = tl.zeros((block_height, block_width), tl.float32)
    # 4 bits need only the peaks, and the compiler removes the rest.
    magnitudes = tl.zeros((block_height, block_width), tl.float64)
    squares = tl.zeros((block_height, block_width), tl.float64)
    weighted = tl.zeros((block_height, block_width), tl.float64)
    nonzeros = tl.zeros((block_height, block_width), tl.int32)
    used_columns = tl.zeros((1, block_width), tl.int32)
    for start in range(0, width, block_width):
        columns = start + tl.arange(0, block_width)[None, :]
        column_size = _column_sizes(column_bytes, columns, width)
        relative = _load(tile, rows, columns, height, width) * inverse_size
        magnitude = tl.abs(relative * _inverse(column_size))
        peaks = tl.where(magnitude > peaks, magnitude, peaks)
        magnitudes += magnitude.to(tl.float64)
        squares += (relative * relative).to(tl.float64)
        weighted += (relative * relative * magnitude).to(tl.float64)
        nonzeros += tl.where(magnitude == 0, 0, 1)
        used_columns += tl.where(column_size == 0, 0, 1)
    peak = tl.max(peaks, 1)[:, None]
    energy = _row_sums(squares)
    if bits == 4:
        step = peak * (1 / 7)
        is_random = tl.full((block_height, 1), 1, tl.int1)
        has_zero_level = is_random
    else:
        count = _row_sums(nonzeros)
        has_zeros = count < _row_sums(used_columns)
        mean = _rounded(_row_sums(magnitudes) / tl.maximum(count, 1).to(tl.float64))
        large = _rounded(_row_sums(weighted) / (energy + TINY))
        spacing = tl.where(has_zeros, SPACING_OF_3, SPACING_OF_4)
        is_random = large > mean * PEAKED
        has_zero_level = has_zeros | is_random
        step = tl.where(is_random, peak, tl.maximum(mean, large * 0.5) * spacing)
    return step + TINY, energy, has_zero_level, is_random


@_kernel
def _decode_sum(
    addresses: tl.tensor,
    dtype: tl.constexpr,
    height: tl.tensor,
    width: tl.tensor,
    records: tl.tensor,
    record_bytes: tl.tensor,
    offsets: tl.tensor,
    shares: tl.tensor,
    hosts: tl.tensor,
    bits: tl.constexpr,
    block_height: tl.constexpr,
    block_width: tl.constexpr,
) -> None:
    """Stores a block of the mean; each host has an offset in the records, and a share."""
    rows = tl.program_id(0) * block_height + tl.arange(0, block_height)[:, None]
    columns = tl.program_id(2) * block_width + tl.arange(0, block_width)[None, :]
    is_inside = (rows < height) & (columns < width)
    row_bytes = tl.cdiv(width * bits, 8)
    places = rows * row_bytes + columns % row_bytes
    shifts = tl.where(columns < width, columns // row_bytes * bits, 0)
    total = tl.zeros((block_height, block_width), tl.float32)
    for host in range(hosts):
        of_host = records + tl.load(offsets + host)
        factors, column_bytes, codes = _fields(of_host, record_bytes, height, width)
        signed = tl.load(factors + rows, rows < height, 0).to(tl.int32)
        factor = _float_of((signed & 0x7FFF) << 16) * tl.load(shares + host)
        code = (tl.load(codes + places, is_inside, 0).to(tl.int32) >> shifts) & ((1 << bits) - 1)
        level = code.to(tl.float32) - _middle_code(signed < 0, bits)
        term = level * factor * _column_sizes(column_bytes, columns, width)
        # Adding the first one to zero would change the sign of -0.
        total = tl.where(host == 0, term, total + term)
    _store(_tile(addresses, dtype) + rows * width + columns, total, is_inside)


@triton.jit
def _tile(addresses: tl.tensor, dtype: tl.constexpr) -> tl.tensor:
    return tl.load(addresses + tl.program_id(1)).to(tl.pointer_type(dtype))


@triton.jit
def _fields(
    records: tl.tensor, record_bytes: tl.tensor, height: tl.tensor, width: tl.tensor
) -> tuple[tl.tensor, ...]:
    """Pointers to the factors, columns and codes of this program's tile."""
    record = records + tl.program_id(1) * record_bytes
    column_bytes = record + 2 * height
    return record.to(tl.pointer_type(tl.int16)), column_bytes, column_bytes + width


@triton.jit
def _load(
    tile: tl.tensor, rows: tl.tensor, columns: tl.tensor, height: tl.tensor, width: tl.tensor
) -> tl.tensor:
    """A block in float32, with zeros outside of the tile."""
    values = tl.load(tile + rows * width + columns, (rows < height) & (columns < width), 0)
    if values.dtype == tl.int16:
        values = _float_of(values.to(tl.int32) << 16)
    return values.to(tl.float32)


@triton.jit
def _store(pointers: tl.tensor, values: tl.tensor, mask: tl.tensor) -> None:
    if pointers.dtype.element_ty == tl.int16:
        bits = _bits_of(values)
        nearest_even = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
        values = tl.where(values == values, nearest_even, 0x7FC0)
    tl.store(pointers, values.to(pointers.dtype.element_ty), mask)


@triton.jit
def _column_sizes(column_bytes: tl.tensor, columns: tl.tensor, width: tl.tensor) -> tl.tensor:
    byte = tl.load(column_bytes + columns, columns < width, 0).to(tl.int32)
    return _float_of(tl.where(byte > 0, (byte << COLUMN_SHIFT) + COLUMN_BIAS, 0))


@triton.jit
def _middle_code(has_zero_level: tl.tensor, bits: tl.constexpr) -> tl.tensor:
    middle = tl.where(has_zero_level, 1.0, 1.5)
    if bits == 4:
        middle = tl.full(middle.shape, 7.0, tl.float32)
    return middle


@triton.jit
def _hashed(numbers: tl.tensor) -> tl.tensor:
    return _mixed(_mixed(_mixed(numbers, HASH_1), HASH_2), HASH_3)


@triton.jit
def _mixed(numbers: tl.tensor, factor: tl.constexpr) -> tl.tensor:
    numbers = (numbers + 1) * factor
    return numbers ^ ((numbers >> 16) & 0xFFFF)


@triton.jit
def _rounded(sizes: tl.tensor) -> tl.tensor:
    """The nearest bfloat16 as float32, upward in a tie."""
    bits = tl.minimum(_bits_of(sizes.to(tl.float32)) & 0x7FFF_FFFF, 0x7FC0_0000)
    return _float_of((bits + 0x8000) & 0x7FFF_0000)


@triton.jit
def _inverse(values: tl.tensor) -> tl.tensor:
    """0 for 0. In float32, the operator ``/`` is approximate on NVIDIA's GPUs."""
    return tl.where(values == 0, 0.0, tl.div_rn(tl.full(values.shape, 1.0, tl.float32), values))


@triton.jit
def _clamped(values: tl.tensor, low: tl.tensor, high: tl.tensor) -> tl.tensor:
    return tl.minimum(tl.maximum(values, low), high)


@triton.jit
def _row_sums(block: tl.tensor) -> tl.tensor:
    return tl.sum(block, 1)[:, None]


@triton.jit
def _checksum(numbers: tl.tensor, axis: tl.constexpr) -> tl.tensor:
    """A sum of int32 that wraps around, also in Triton's interpreter."""
    return tl.sum(numbers.to(tl.int64), axis).to(tl.int32)


@triton.jit
def _bits_of(values: tl.tensor) -> tl.tensor:
    return values.to(tl.int32, bitcast=True)


@triton.jit
def _float_of(bits: tl.tensor) -> tl.tensor:
    return bits.to(tl.float32, bitcast=True)
