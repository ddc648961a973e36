"""The elements of a tensor as one row, in the order in which its copy on the host has them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor


def flat_of(tensor: Tensor, host: Tensor) -> Tensor:
    """Real numbers of shape ``(n,)``: a view, or a copy if the tensor has gaps or another order."""
    is_plain = not (tensor.requires_grad or tensor.is_complex() or tensor.is_neg())
    if is_plain and tensor.is_contiguous() and host.is_contiguous():
        return tensor.as_strided((tensor.numel(),), (1,))
    laid = _laid(tensor, host).resolve_conj().resolve_neg().contiguous()
    real = torch.view_as_real(laid) if laid.is_complex() else laid
    # ``view`` would keep the stride of a single element, which then could not be seen as bytes.
    return real.as_strided((real.numel(),), (1,))


@contextmanager
def changing(tensor: Tensor, host: Tensor) -> Iterator[Tensor]:
    """``flat_of`` a tensor, whose changes reach the tensor."""
    flat = flat_of(tensor, host)
    yield flat
    if flat.data_ptr() != tensor.data_ptr():
        laid = _laid(tensor, host)
        laid.copy_(flat.view(laid.dtype).view(laid.shape))


def _laid(tensor: Tensor, host: Tensor) -> Tensor:
    strides = host.stride()
    return tensor.detach().permute(sorted(range(host.dim()), key=lambda dim: -strides[dim]))
