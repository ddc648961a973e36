"""``HostSampler``: reads samples of CPU tensors through arrays on their memory."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from localsgd.arrays.sampling import SAMPLES, stride_in
from localsgd.comm.communicator import Array
from localsgd.torch.device.views import array_at, is_plain_on_cpu


class HostSampler:
    """As ``sample_of`` for float32 tensors, but faster while they keep their memory."""

    def __init__(self) -> None:
        self._memory: object = None
        self._views: list[Array] = []

    def __reduce__(self) -> tuple[type[HostSampler], tuple[()]]:
        """A copy must not read the addresses of the original."""
        return HostSampler, ()

    def __call__(self, tensors: Sequence[Tensor]) -> Array | None:
        """None for other tensors."""
        if not is_plain_on_cpu(tensors[0]):
            return None
        memory = [(tensor.data_ptr(), tensor.nbytes) for tensor in tensors]
        if memory != self._memory:
            self._memory = memory
            self._views = [*map(_view_of, tensors)] if all(map(_is_viewable, tensors)) else []
        return np.concatenate(self._views) if self._views else None


def _is_viewable(tensor: Tensor) -> bool:
    if not is_plain_on_cpu(tensor) or tensor.dtype is not torch.float32:
        return False
    end = tensor.storage_offset() * tensor.itemsize + tensor.nbytes
    return bool(0 < end <= tensor.untyped_storage().nbytes())


def _view_of(tensor: Tensor) -> Array:
    values = array_at(tensor.data_ptr(), tensor.nbytes, np.dtype(np.float32))
    return values[:: stride_in(len(values))][:SAMPLES]
