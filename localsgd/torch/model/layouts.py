"""Shares memory between torch tensors and the arrays of arenas.

Arenas keep the elements of a tensor in their memory order, so a ``channels_last`` weight keeps its
layout. Arrays see bfloat16 as bits and complex numbers as pairs. Nothing is converted or copied.

A tensor gets its place in an arena once, and keeps it. That place only has a copy for rounds: the
tensor keeps its own memory, on the CPU as on any other device, so all references to that memory
follow the training.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import ref

import ml_dtypes
import numpy as np
import torch
from torch import Tensor

from localsgd.arrays import Arena
from localsgd.comm.communicator import Array
from localsgd.torch.model.quantized import CLASS_KEY, has_parts, put_together, taken_apart
from localsgd.torch.model.shards import handle_of, is_sharded, local_of, memory_of, sharded_like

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


@dataclass(frozen=True)
class Place:
    """The memory for one tensor's copy in an arena.

    Attributes:
        arena: the arena.
        name: the tensor's name there.
        form: how its memory is read.
        host: this memory.
    """

    arena: Arena
    name: str
    form: Form
    host: Tensor

    def gradient(self) -> Tensor:
        """The gradient's memory in the arena, in the form of the parameter."""
        return self.form.tensor(self.arena.grad[self.name])


@dataclass(frozen=True, eq=False)
class ParameterSlot:
    """A parameter with its place: the ``Slot`` of ``localsgd.torch.device``."""

    tensor: Tensor
    place: Place

    @property
    def is_current(self) -> bool:
        return place_of(self.tensor) is self.place

    @property
    def memory(self) -> Tensor:
        # ``data`` leaves the version, which graphs that are still needed have recorded.
        return memory_of(self.tensor).data

    @property
    def host(self) -> Tensor:
        return self.place.host

    @property
    def buffer(self) -> Array:
        return self.place.arena.flat


_PLACES: dict[int, tuple[ref[Tensor], Place]] = {}
_LOCK = threading.Lock()


def last_place(tensor: Tensor) -> Place | None:
    """The place that a tensor got last, which may no longer fit it."""
    handle = handle_of(tensor)
    found = _PLACES.get(id(handle))
    return None if found is None or found[0]() is not handle else found[1]


def place_of(tensor: Tensor) -> Place | None:
    """The place of a tensor, unless its form has changed."""
    if (place := last_place(tensor)) is None:
        return None
    memory = memory_of(tensor)
    if not place.form.fits(memory):
        return None
    has_same_strides = memory.stride() == place.host.stride()
    return place if has_same_strides or place.form.orders(memory) else None


def remember(tensor: Tensor, place: Place) -> None:
    handle = handle_of(tensor)
    key = id(handle)

    def forget(gone: ref[Tensor]) -> None:
        with _LOCK:
            found = _PLACES.get(key)
            if found is not None and found[0] is gone:
                del _PLACES[key]

    with _LOCK:
        _PLACES[key] = (ref(handle, forget), place)


def with_tensors(saved: Any) -> Any:
    """Replaces arrays by tensors that share their memory."""
    return _converted(saved, np.ndarray, tensor_on)


def with_arrays(saved: Any) -> Any:
    """Replaces tensors by arrays, which share the memory of CPU tensors."""

    def convert(tensor: Tensor) -> Any:
        if has_parts(local := local_of(tensor)):
            return with_arrays(taken_apart(local))
        return array_on(local.detach().cpu())

    return _converted(saved, Tensor, convert)


def _converted(saved: Any, kind: type, convert: Callable[[Any], Any]) -> Any:
    """Converts all objects of a type in nested mappings, lists and tuples."""
    if isinstance(saved, Mapping) and not isinstance(saved, Counter):
        found = {key: _converted(value, kind, convert) for key, value in saved.items()}
        return put_together(found) if kind is np.ndarray and CLASS_KEY in found else found
    if type(saved) in (list, tuple):
        return type(saved)(_converted(value, kind, convert) for value in saved)
    return convert(saved) if isinstance(saved, kind) else saved


def with_shards(state: Mapping[str, Any], params: Sequence[Tensor]) -> Mapping[str, Any]:
    """An optimizer's state dict, with the state of sharded parameters sharded like them."""
    if not any(map(is_sharded, params)):
        return state

    def like(param: Tensor, value: Any) -> Any:
        own = isinstance(value, Tensor) and value.dim() and value.shape == local_of(param).shape
        return sharded_like(param.detach(), value) if own else value

    of_params = {
        number: {key: like(params[int(number)], value) for key, value in entry.items()}
        for number, entry in state["state"].items()
    }
    return {**state, "state": of_params}
