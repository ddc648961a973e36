"""Shares memory between torch tensors and numpy arrays.

Arrays keep the elements of a tensor in their memory order, so a ``channels_last`` weight keeps its
layout. They see bfloat16 as bits and complex numbers as pairs. Nothing is converted or copied.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import ml_dtypes
import numpy as np
import torch
from torch import Tensor

from localsgd.comm.communicator import Array

_NUMPY: dict[torch.dtype, np.dtype[Any]] = {
    torch.float16: np.dtype(np.float16),
    torch.bfloat16: np.dtype(ml_dtypes.bfloat16),
    torch.float32: np.dtype(np.float32),
    torch.float64: np.dtype(np.float64),
    torch.complex64: np.dtype(np.float32),
    torch.complex128: np.dtype(np.float64),
}
# The dtypes that numpy has only through ml_dtypes, which torch does not convert.
_BY_BITS: dict[torch.dtype, np.dtype[Any]] = {
    dtype: np.dtype(getattr(ml_dtypes, name))
    for name, dtype in vars(torch).items()
    if name.startswith(("bfloat16", "float8_")) and hasattr(ml_dtypes, name)
}
_FROM_BITS = {of_numpy: of_torch for of_torch, of_numpy in _BY_BITS.items()}


def holds(dtype: torch.dtype) -> bool:
    """Whether an arena can store tensors of this dtype."""
    return dtype in _NUMPY


def as_array(dtype: torch.dtype) -> np.dtype[Any] | None:
    """The dtype of arrays on the memory of tensors of this dtype; None if numpy has none."""
    known = _NUMPY.get(dtype)
    if known is not None or dtype.is_floating_point or dtype.is_complex or dtype == torch.bool:
        return known
    try:
        return torch.empty(0, dtype=dtype, device="cpu").numpy().dtype
    except TypeError:
        return None


def array_on(tensor: Tensor) -> Array:
    """An array with the memory of a CPU tensor of real numbers."""
    if tensor.dtype in _BY_BITS:
        bits = tensor.view(torch.uint8 if tensor.dtype.itemsize == 1 else torch.uint16)
        return array_on(bits).view(_BY_BITS[tensor.dtype])
    array: Array = tensor.numpy()
    return array


def tensor_on(array: Array) -> Tensor:
    """A tensor with the memory of an array."""
    if array.dtype in _FROM_BITS:
        return torch.from_numpy(array.view(f"u{array.itemsize}")).view(_FROM_BITS[array.dtype])
    return torch.from_numpy(array)


def copied(tensor: Tensor) -> Tensor:
    """A copy on the host. An array that shares a tensor's memory would prevent resizing it."""
    return tensor.detach().cpu().clone()


@dataclass(frozen=True)
class Form:
    """The dtype and memory layout of a tensor.

    Attributes:
        dtype: the tensor's dtype.
        shape: the tensor's shape.
        order: its dimensions in memory order, the slowest first.
    """

    dtype: torch.dtype
    shape: tuple[int, ...]
    order: tuple[int, ...]

    @classmethod
    def of(cls, tensor: Tensor) -> Form:
        """The form of a tensor; row-major if its elements have gaps or overlap."""
        rising = range(tensor.dim())
        strides = tensor.stride()
        order = tuple(sorted(rising, key=lambda dim: -strides[dim]))
        dense = tensor.detach().permute(order).is_contiguous()
        return cls(tensor.dtype, tuple(tensor.shape), order if dense else tuple(rising))

    @property
    def array_dtype(self) -> np.dtype[Any]:
        """The dtype of the array, that of the parts for complex numbers."""
        return _NUMPY[self.dtype]

    @property
    def array_shape(self) -> tuple[int, ...]:
        """The shape of the array: the tensor's in memory order."""
        parts = (2,) if self.dtype.is_complex else ()
        return (*(self.shape[dim] for dim in self.order), *parts)

    def fits(self, tensor: Tensor) -> bool:
        """Whether a tensor has this dtype and shape."""
        return tensor.dtype == self.dtype and tensor.shape == self.shape

    def orders(self, tensor: Tensor) -> bool:
        """Whether a tensor of this shape has its elements in this order."""
        own, other = (
            [dim for dim in form.order if self.shape[dim] > 1] for form in (self, Form.of(tensor))
        )
        return own == other

    def __str__(self) -> str:
        name = str(self.dtype).removeprefix("torch.")
        rows = "" if self.order == tuple(range(len(self.order))) else f" in order {self.order}"
        return f"{name}{list(self.shape)}{rows}"

    def array(self, tensor: Tensor) -> Array:
        """An array on the memory of a CPU tensor; a copy if the tensor has gaps or overlaps."""
        laid = tensor.detach().resolve_conj().resolve_neg().permute(self.order).contiguous()
        return array_on(torch.view_as_real(laid) if self.dtype.is_complex else laid)

    def tensor(self, array: Array) -> Tensor:
        """A tensor of this form with the memory of an array; its storage has exactly this size."""
        return self.shaped(tensor_on(array))

    def shaped(self, laid: Tensor) -> Tensor:
        """The tensor of this form whose elements in memory order are those of ``laid``."""
        if self.dtype.is_complex:
            laid = torch.view_as_complex(laid)
        back = sorted(range(len(self.order)), key=lambda place: self.order[place])
        return laid.permute(back)


def without_repeats(tensor: Tensor) -> Tensor:
    """A view with every element once, for tensors that repeat elements, as from ``expand``."""
    for dim, stride in enumerate(tensor.stride()):
        if stride == 0 and tensor.shape[dim] > 1:
            tensor = tensor.narrow(dim, 0, 1)
    return tensor
