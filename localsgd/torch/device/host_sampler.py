"""``HostSampler``: reads samples of CPU tensors by their addresses, with one call of numpy."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import torch
from torch import Tensor

from localsgd.arrays.sampling import places_in
from localsgd.comm.communicator import Array
from localsgd.torch.device.views import array_at, is_plain_on_cpu

_DTYPE = np.dtype(np.float32)


class HostSampler:
    """Samples float32 tensors, and is fast while they keep their memory."""

    def __init__(self) -> None:
        self._memory: object = None
        self._read: Callable[[], Array | None] = lambda: None

    def __reduce__(self) -> tuple[type[HostSampler], tuple[()]]:
        """A copy must not read the addresses of the original."""
        return HostSampler, ()

    def __call__(self, tensors: Sequence[Tensor]) -> Array | None:
        """A sample of shape ``(tensors, SAMPLES)``; None for other tensors."""
        if not is_plain_on_cpu(tensors[0]):
            return None
        memory = [*map(Tensor.data_ptr, tensors)], [tensor.nbytes for tensor in tensors]
        if memory != self._memory:
            self._memory = memory
            self._read = _reader_of(tensors) if all(map(_is_viewable, tensors)) else lambda: None
        return self._read()


def _is_viewable(tensor: Tensor) -> bool:
    if not is_plain_on_cpu(tensor) or tensor.dtype is not torch.float32:
        return False
    end = tensor.storage_offset() * tensor.itemsize + tensor.nbytes
    is_aligned = tensor.data_ptr() % tensor.itemsize == 0
    return is_aligned and bool(0 < end <= tensor.untyped_storage().nbytes())


def _reader_of(tensors: Sequence[Tensor]) -> Callable[[], Array]:
    """It indexes an array that spans all tensors, and never touches the memory between them."""
    addresses = np.array([tensor.data_ptr() for tensor in tensors])
    first = int(addresses.min())
    starts = (addresses - first) // _DTYPE.itemsize
    index = starts[:, None] + np.stack([places_in(tensor.numel()) for tensor in tensors])
    span = array_at(first, (int(index.max()) + 1) * _DTYPE.itemsize, _DTYPE)
    return partial(span.take, index)
