"""``Sampler``: reads a few values of many tensors, on their device."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor
from torch.nn import Parameter

from localsgd.torch.device.transfers import to_device

SAMPLES = 64


class Sampler:
    """Reads the same places of tensors again and again, and never waits for a device.

    Attributes:
        device: that of the samples.
        repeats: how often each value of a tensor appears in its row; above 1 for small tensors.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        """There must be at least one tensor, and none may be empty."""
        self.device = tensors[0].device
        self._places = [_places_in(tensor.numel()) for tensor in tensors]
        with torch.device("cpu"):
            counts = torch.tensor([shape for shape, _ in self._places])
            index = counts.cumsum(0) - counts + torch.arange(SAMPLES) % counts
            repeats = SAMPLES / counts[:, 0]
        self._index, self.repeats = to_device([index, repeats], [self.device] * 2)

    def __call__(self, tensors: Sequence[Tensor]) -> Tensor:
        """A sample of shape ``(tensors, 64)`` in float32, of tensors laid out as the first ones."""
        pairs = zip(tensors, self._places, strict=True)
        views = [tensor.data.as_strided(shape, stride) for tensor, (shape, stride) in pairs]
        if any(view.device != self.device or view.is_complex() for view in views):
            views = [view.real.to(self.device).float() for view in views]
        return torch.cat(views).float()[self._index]


def layout_of(tensor: Tensor) -> object:
    """Equal for tensors that one sampler can read; None for sparse ones and special classes."""
    if tensor.layout is not torch.strided or type(tensor) not in (Tensor, Parameter):
        return None
    return tensor.numel() if tensor.is_contiguous() else (tensor.shape, tensor.stride())


@cache
def _places_in(numel: int) -> tuple[tuple[int], tuple[int]]:
    """The shape and stride of a view that reaches different rows and columns."""
    if numel <= SAMPLES:
        return (numel,), (1,)
    strides = range(numel // SAMPLES, 0, -1)
    return (SAMPLES,), (next(stride for stride in strides if math.gcd(stride, numel) == 1),)
