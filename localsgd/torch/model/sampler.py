"""Samples and checksums of tensors, which are taken on their device."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn import Parameter

from localsgd.arrays.sampling import SAMPLES, stride_in
from localsgd.comm.communicator import Array
from localsgd.torch.device.views import array_at, is_plain_on_cpu
from localsgd.torch.model.shards import local_of

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def layout_of(tensor: Tensor) -> object:
    """Equal for tensors that one sampler can read; None for sparse ones and special classes."""
    if tensor.layout is not torch.strided or type(tensor) not in (Tensor, Parameter):
        return None
    return tensor.numel() if tensor.is_contiguous() else (tensor.shape, tensor.stride())


def has_plain_values(param: Tensor) -> bool:
    """Whether ``sample_of`` and ``checksum_of`` can read this rank's values."""
    return not param.is_meta and layout_of(local_of(param)) is not None


def sample_of(tensors: Sequence[Tensor]) -> Tensor:
    """Up to ``SAMPLES`` values of each plain tensor, joined, in float32 on the first's device."""
    parts = []
    for tensor in tensors:
        size = tensor.numel()
        part = tensor.detach().as_strided((min(size, SAMPLES),), (stride_in(size),))
        parts.append((part.real if part.is_complex() else part).to(tensors[0].device))
    # Not all dtypes can be joined with each other.
    if len({part.dtype for part in parts}) > 1:
        parts = [part.float() for part in parts]
    return torch.cat(parts).float()


class HostSampler:
    """``sample_of`` for float32 tensors on the CPU; it is ten times as fast while they stay."""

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


def checksum_of(tensor: Tensor) -> Tensor:
    """The sum of the bits of all elements; it needs no copy."""
    values = local_of(tensor).detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    dtype = _INTEGERS[values.itemsize]
    return values.view(dtype).sum(dtype=dtype)
