"""The layout of safetensors, in one pass over a file.

The package ``safetensors`` takes only paths and whole contents. With it, a file would have to be
read once more for its digest.
"""

from __future__ import annotations

import json
from collections.abc import Buffer, Callable, Iterator, Mapping
from dataclasses import dataclass
from math import prod

import ml_dtypes
import numpy as np

from localsgd.comm.communicator import Array

# What the package ``safetensors`` reads at most.
LONGEST_HEADER_BYTES = 100_000_000
# The bytes that hold the length of the header; the arrays begin at a multiple of it, too.
LENGTH_BYTES = 8
# A piece stays in the processor's cache from its digest to its copy.
_PIECE_BYTES = 1 << 18
_METADATA = "__metadata__"
_DTYPES: Mapping[str, np.dtype[np.generic]] = {
    "BOOL": np.dtype(bool),
    **{f"I{bits}": np.dtype(f"int{bits}") for bits in (8, 16, 32, 64)},
    **{f"U{bits}": np.dtype(f"uint{bits}") for bits in (8, 16, 32, 64)},
    **{f"F{bits}": np.dtype(f"float{bits}") for bits in (16, 32, 64)},
    "BF16": np.dtype(ml_dtypes.bfloat16),
    "F8_E4M3": np.dtype(ml_dtypes.float8_e4m3fn),
    "F8_E5M2": np.dtype(ml_dtypes.float8_e5m2),
    "F8_E8M0": np.dtype(ml_dtypes.float8_e8m0fnu),
    "C64": np.dtype(np.complex64),
}
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}


@dataclass(frozen=True)
class Slot:
    """Where a file has an array; ``start`` counts from the beginning of the file."""

    name: str
    dtype: np.dtype[np.generic]
    shape: tuple[int, ...]
    start: int

    @property
    def nbytes(self) -> int:
        return prod(self.shape) * self.dtype.itemsize


def can_hold(value: object) -> bool:
    """Whether it is an array of a dtype that safetensors has."""
    return isinstance(value, np.ndarray) and value.dtype in _NAMES


def pieces_of(array: Array) -> Iterator[Buffer]:
    """The memory of a contiguous array; the values of any other, in C order."""
    data = np.asarray(array, order="C").reshape(-1).view(np.uint8).data
    for start in range(0, len(data), _PIECE_BYTES):
        yield data[start : start + _PIECE_BYTES]


def content_of(arrays: Mapping[str, Array], metadata: Mapping[str, str]) -> Iterator[Buffer]:
    """The pieces of a file with these arrays.

    Raises:
        OSError: if the header would be too long to be read.
    """
    # With the widest first, each array is aligned.
    ordered = sorted(arrays.items(), key=lambda entry: -entry[1].itemsize)
    header: dict[str, object] = {_METADATA: metadata}
    start = 0
    for name, array in ordered:
        offsets = [start, start + array.nbytes]
        header[name] = {"dtype": _NAMES[array.dtype], "shape": array.shape, "data_offsets": offsets}
        start += array.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % LENGTH_BYTES)
    if len(text) > LONGEST_HEADER_BYTES:
        raise OSError("header too large: long lists must be arrays")
    yield len(text).to_bytes(LENGTH_BYTES, "little") + text
    for _, array in ordered:
        yield from pieces_of(array)


def read_header(read: Callable[[int], bytes], nbytes: int) -> tuple[dict[str, str], list[Slot]]:
    """The metadata of a file of ``nbytes``, and its arrays in the order in which they follow.

    Raises:
        ValueError, KeyError, TypeError, AttributeError: unless the arrays fill the file exactly.
    """
    length = int.from_bytes(read(LENGTH_BYTES), "little")
    if length > min(nbytes, LONGEST_HEADER_BYTES):
        raise ValueError(f"the header must fit into {nbytes} bytes, got {length}")
    header = json.loads(read(length))
    metadata = header.pop(_METADATA, {})
    slots = []
    start = LENGTH_BYTES + length
    for name, entry in sorted(header.items(), key=lambda named: named[1]["data_offsets"]):
        if not all(type(extent) is int and extent >= 0 for extent in entry["shape"]):
            raise ValueError(f"{name} must have a shape, got {entry['shape']}")
        slots.append(Slot(name, _DTYPES[entry["dtype"]], tuple(entry["shape"]), start))
        start += slots[-1].nbytes
    if start != nbytes:
        raise ValueError(f"the arrays must end after {nbytes} bytes, got {start}")
    return metadata, slots
