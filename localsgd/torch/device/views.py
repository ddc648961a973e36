"""``Views``: arrays on the memory of CPU tensors, in which a mean works in place."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from torch import Tensor
from torch.nn import Parameter

from localsgd.comm.chain import Chain
from localsgd.comm.communicator import Array
from localsgd.torch.device.access import Slot


def is_plain_on_cpu(tensor: Tensor) -> bool:
    """Whether a tensor is on the CPU, and of no subclass, which may have its values elsewhere."""
    return type(tensor) in (Parameter, Tensor) and tensor.is_cpu


class Views:
    """The arrays for some tensors, which are made again if their memory changes.

    They only have addresses. Those of ``Tensor.numpy`` would keep replaced memory alive, and make
    it impossible to resize a tensor.
    """

    def __init__(self, slots: Sequence[Slot], dtype: np.dtype[Any]) -> None:
        self._slots = slots
        self._tensors = [slot.tensor for slot in slots]
        self._dtype = dtype
        self._memory: list[tuple[object, ...]] | None = None
        self._chain: Chain | None = None

    def chain(self) -> Chain | None:
        """The arrays, for use at once; None if a tensor is elsewhere, has gaps, or overlaps."""
        memory: list[tuple[object, ...]] = [
            (tensor.data_ptr(), tensor.is_cpu, tensor.dtype, tensor.shape, tensor.stride())
            for tensor in self._tensors
        ]
        if memory != self._memory:
            self._chain = self._new_chain()
            self._memory = memory
        return self._chain

    def _new_chain(self) -> Chain | None:
        if not all(map(_is_dense, self._slots)):
            return None
        spans = [(tensor.data_ptr(), tensor.nbytes) for tensor in self._tensors]
        if any(start + size > after for (start, size), (after, _) in pairwise(sorted(spans))):
            return None
        return Chain(array_at(start, size, self._dtype) for start, size in spans)


def array_at(address: int, nbytes: int, dtype: np.dtype[Any]) -> Array:
    """An array that neither owns this memory nor keeps it alive."""
    return np.frombuffer(memoryview((ctypes.c_char * nbytes).from_address(address)), dtype)


def _is_dense(slot: Slot) -> bool:
    """Whether a tensor's own memory has its elements in the order of its copy on the host."""
    tensor = slot.tensor
    if not (is_plain_on_cpu(tensor) and slot.form.fits(tensor)):
        return False
    is_lazy_view = tensor.is_conj() or tensor.is_neg()
    return not is_lazy_view and tensor.detach().permute(slot.form.order).is_contiguous()
