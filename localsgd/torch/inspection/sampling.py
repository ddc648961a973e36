"""``Sampler``: reads a few values of many tensors, on their device."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from types import ModuleType

import torch
from torch import Tensor

from localsgd.arrays.sampling import SAMPLES, stride_in
from localsgd.comm.communicator import Array
from localsgd.torch.device.host_sampler import HostSampler
from localsgd.torch.device.transfers import to_device, to_host
from localsgd.torch.model import local_of
from localsgd.torch.model.sampler import layout_of
from localsgd.tuning.sampling import Values
from localsgd.tuning.writes import WriteWatch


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
        self._strides = [(stride_in(tensor.numel()),) for tensor in tensors]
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
        self._on_host = HostSampler()

    def of_weights(self, tensors: Sequence[Tensor]) -> Tensor:
        """As a call, but faster for tensors that usually keep their memory."""
        sample = self._on_host(tensors) if self.device.type == "cpu" else None
        return self(tensors) if sample is None else torch.from_numpy(sample)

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


def sample_gradients(sampler: Sampler, params: Collection[Tensor]) -> Tensor:
    """A sample of the gradients, with zeros for those that are missing or sparse."""
    grads = [_usable_gradient(param) for param in params]
    are_there = [grad is not None for grad in grads]
    pairs = zip(grads, params, strict=True)
    sample = sampler([local_of(param) if grad is None else grad for grad, param in pairs])
    if all(are_there):
        return sample
    (rows,) = to_device([torch.tensor(are_there, device="cpu")], [sample.device])
    return torch.where(rows[:, None], sample, 0)


def _usable_gradient(param: Tensor) -> Tensor | None:
    if param.grad is None:
        return None
    grad = local_of(param.grad)
    layout = layout_of(grad)
    return grad if layout and layout == layout_of(local_of(param).data) else None


def is_readable(tensor: Tensor) -> bool:
    """Whether the host can read a tensor without waiting for a device."""
    return tensor.is_cpu


class TensorOperations:
    """The ``Operations`` of ``tuning/sampling.py`` for tensors on one device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    @property
    def xp(self) -> ModuleType:
        return torch

    def from_host(self, array: Array) -> Tensor:
        return to_device([torch.from_numpy(array)], [self._device])[0]

    def to_host(self, arrays: Sequence[Tensor]) -> list[Array]:
        return [tensor.numpy() for tensor in to_host(arrays)]

    def is_readable(self, array: Tensor) -> bool:
        return is_readable(array)

    def norms(self, array: Tensor) -> Values:
        return torch.linalg.vector_norm(array, dim=-1)

    def counts(self, array: Tensor) -> Values:
        # On the CPU, ``count_nonzero`` takes seven times as long.
        return torch.linalg.vector_norm(array, 0, dim=-1)

    def scaled(self, arrays: Sequence[Tensor], factors: Sequence[float]) -> Sequence[Tensor]:
        return torch._foreach_mul(list(arrays), factors)

    def add(self, array: Tensor, other: Tensor, factor: float) -> Tensor:
        return array.add(other, alpha=factor)

    def filled(self, array: Tensor, mask: Tensor, value: int) -> Tensor:
        return array.masked_fill(mask, value)

    def median(self, vector: Tensor) -> Tensor:
        return vector.median()


def watch_writes(
    sampler: Sampler, tensors: Callable[[], Sequence[Tensor]], has_max_norm: Sequence[bool]
) -> WriteWatch:
    """A watch of the tensors that this function returns, which the sampler can read."""
    first = tensors()
    return WriteWatch(
        lambda: sampler.of_weights(tensors()),
        TensorOperations(sampler.device),
        [tensor.numel() for tensor in first],
        [torch.finfo(tensor.dtype).eps for tensor in first],
        has_max_norm,
    )
