"""Samples and checksums of tensors, which are taken on their device."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import Parameter

from localsgd.arrays.sampling import SAMPLES, stride_in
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


def checksum_of(tensor: Tensor) -> Tensor:
    """The sum of the bits of all elements; it needs no copy."""
    values = local_of(tensor).detach()
    if values.is_complex():
        values = torch.view_as_real(values.resolve_conj())
    dtype = _INTEGERS[values.itemsize]
    return values.view(dtype).sum(dtype=dtype)
