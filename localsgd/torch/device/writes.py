"""``WriteWatch``: notices that a program loads, resets or merges weights between its steps.

Rounds would take such a change for progress, and outer momentum would repeat it. Writes to ``data``
leave no trace in torch, so a few values of each tensor are compared, on their device.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from localsgd.torch.device.transfers import to_device

_SAMPLES = 64
# A clamp takes back at most the last step, in some of the values. So a write counts if it is this
# many times as long as a step, or the smaller multiple if it changes nearly all that moved.
_STEPS_IF_PARTIAL, _STEPS_IF_WHOLE, _NEARLY_ALL, _ENOUGH_VALUES = 2.0, 0.5, 0.9, 16
# What the program does after every step is a part of that step, up to these multiples.
_USUAL_WRITES, _RARE_WRITES = 4.0, 64.0


class WriteWatch:
    """Never waits for a device.

    Attributes:
        is_written: a boolean on the device, which stays true after a large change.
        sample: the values after the last step, shape ``(tensors, 64)``.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        """There must be at least one tensor, and none may be empty."""
        counts = [min(_SAMPLES, tensor.numel()) for tensor in tensors]
        self._device = tensors[0].device
        self._is_plain = all(it.device == self._device and not it.is_complex() for it in tensors)
        self._places = [(it, (n,), (_stride(it),)) for it, n in zip(tensors, counts, strict=True)]
        with torch.device("cpu"):
            sizes = torch.tensor(counts)[:, None]
            index = sizes.cumsum(0) - sizes + torch.arange(_SAMPLES) % sizes
            fewest = _ENOUGH_VALUES * _SAMPLES / sizes[:, 0]
            # An optimizer that switches to other weights and back changes their last bits.
            rounding = torch.tensor([max(1e-5, torch.finfo(it.dtype).eps / 2) for it in tensors])
        found = to_device([index, fewest, rounding], [self._device] * 3)
        self._index, self._fewest, self._rounding = found
        self.is_written = torch.zeros((), dtype=torch.bool, device=self._device)
        self._step = self._write = self._moved = torch.zeros(len(tensors), device=self._device)
        self.sample, self._checks = self._sampled(), 0

    def before_step(self) -> None:
        change = self._change()
        write = torch.linalg.vector_norm(change, dim=1)
        is_whole = change.count_nonzero(1) >= torch.maximum(_NEARLY_ALL * self._moved, self._fewest)
        # A projection changes all values, too, but after every step.
        is_whole &= write > _RARE_WRITES * self._write
        is_whole &= self._checks > 1
        self._checks += 1
        limit = self._step * (_STEPS_IF_PARTIAL - is_whole * (_STEPS_IF_PARTIAL - _STEPS_IF_WHOLE))
        limit = torch.maximum(limit, _USUAL_WRITES * self._write)
        limit += self._rounding * torch.linalg.vector_norm(self.sample, dim=1)
        # NaN counts, too.
        self.is_written |= ~(write <= limit).all()
        self._write = torch.maximum(write, self._write / 2)

    def after_step(self) -> None:
        """Call it after the step's round, if there is one."""
        change = self._change()
        self._step = torch.maximum(torch.linalg.vector_norm(change, dim=1), self._step / 2)
        moved = change.count_nonzero(1)
        self._moved = torch.where(moved > 0, moved, self._moved)

    def forget(self) -> None:
        """Accepts the writes so far."""
        self.is_written.zero_()
        self._write = self._write.nan_to_num(0, 0)
        self._step = self._step.nan_to_num(0, 0)
        self.sample = torch.where(self.sample.isfinite(), self.sample, self._sampled())

    def _change(self) -> Tensor:
        before, self.sample = self.sample, self._sampled()
        return self.sample - before

    def _sampled(self) -> Tensor:
        views = [tensor.data.as_strided(count, stride) for tensor, count, stride in self._places]
        if not self._is_plain:
            views = [view.real.to(self._device).float() for view in views]
        return torch.cat(views).float()[self._index]


def _stride(tensor: Tensor) -> int:
    """One that reaches different rows and columns."""
    count = tensor.numel()
    if count <= _SAMPLES:
        return 1
    return next(it for it in range(count // _SAMPLES, 0, -1) if math.gcd(it, count) == 1)
