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
        self._shapes = [(min(tensor.numel(), SAMPLES),) for tensor in tensors]
        self._strides = [(_stride_in(tensor.numel()),) for tensor in tensors]
        # On a GPU, cat takes one kernel for many tensors only if they have one dtype.
        groups: dict[object, list[int]] = {}
        for row, tensor in enumerate(tensors):
            groups.setdefault((tensor.dtype, tensor.device), []).append(row)
        self._groups = [*groups.values()]
        with torch.device("cpu"):
            counts = torch.tensor(self._shapes)
            order = torch.tensor([row for rows in self._groups for row in rows])
            ends = counts[order].cumsum(0)[order.argsort()]
            index = ends - counts + torch.arange(SAMPLES) % counts
            repeats = SAMPLES / counts[:, 0]
        self._index, self.repeats = to_device([index, repeats], [self.device] * 2)

    def __call__(self, tensors: Sequence[Tensor]) -> Tensor:
        """A sample of shape ``(tensors, 64)`` in float32, of tensors laid out as the first ones."""
        # Views are cheapest in this mode. Keeping them would hold memory that the program frees.
        with torch.inference_mode():
            views = [*map(torch.as_strided, tensors, self._shapes, self._strides)]
            values = [self._joined([views[row] for row in rows]) for rows in self._groups]
        return (values[0] if len(values) == 1 else torch.cat(values)).take(self._index)

    def _joined(self, views: list[Tensor]) -> Tensor:
        # A library may offload some of the tensors for a while.
        if len({*map(Tensor.get_device, views)}) > 1:
            views = [view.to(self.device) for view in views]
        joined = torch.cat(views)
        return (joined.real if joined.is_complex() else joined).to(self.device, torch.float32)


def layout_of(tensor: Tensor) -> object:
    """Equal for tensors that one sampler can read; None for sparse ones and special classes."""
    if tensor.layout is not torch.strided or type(tensor) not in (Tensor, Parameter):
        return None
    return tensor.numel() if tensor.is_contiguous() else (tensor.shape, tensor.stride())


@cache
def _stride_in(numel: int) -> int:
    """The stride of a view that reaches different rows and columns."""
    strides = range(numel // SAMPLES, 1, -1)
    return next((stride for stride in strides if math.gcd(stride, numel) == 1), 1)
