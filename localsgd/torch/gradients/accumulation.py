"""``Accumulation``: keeps the mean of a step's earlier passes out of the codec of 4 and 2 bits.

Without ``no_sync``, each backward pass adds to the last mean, and the sum is averaged again.
Rounding it again and again would inflate the first batches and swallow the last ones. So:

    gradient = earlier mean + mean of rounded(gradient - earlier mean)

The earlier mean is copied only when another pass begins, so other programs need no memory for it.
If a device has no room for the copy, its host keeps it.

By then the program may have changed the mean, and differently on each rank. Ranks therefore
compare a checksum, and if that differs, they also take the exact mean of their results.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable

import torch
from torch import Tensor

from localsgd.core.options.gradient_pieces import PIECE_VALUES, matrix_shape
from localsgd.torch.device import to_host
from localsgd.torch.device.flat import flat_of
from localsgd.torch.device.forms import Form
from localsgd.torch.device.room import free_bytes
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import local_of

CHECKSUM_BITS = 31


class Accumulation:
    """Follows each parameter's gradient from an average until it is used or cleared.

    DDP, sharded models and ``AutoSGD`` only report events to it; nothing here is collective.

    Attributes:
        checksum: that of the means that are now subtracted; 0 for none.
    """

    def __init__(self, warn: Callable[[str], object], remedy: str) -> None:
        """``warn`` gets the advice, once, to use ``remedy`` for all but the last pass of a step."""
        self._warn = warn
        self._advice = (
            f"several backward passes of a step send their gradients. With {remedy} for all but "
            "the last, a step would send them once, and save the memory of a copy of them"
        )
        # The parameters to whose averaged gradients no pass has added yet, by their ids.
        self._averaged: dict[int, Tensor] = {}
        self._means: dict[Tensor, Tensor] = {}
        # For each device, up to how many bytes could be in use when a pass began.
        self._limits: dict[torch.device, float] = {}
        self._is_same_step = False
        self.checksum = 0

    @property
    def awaits_pass(self) -> bool:
        """Whether the next pass may add to a mean that is not copied yet."""
        return bool(self._averaged)

    def begin_pass(self) -> None:
        """Call it before a pass adds to the gradients. If they have a mean, it waits for that."""
        self._drop_cleared()
        rounded = [*filter(_is_rounded, self._averaged.values())]
        self._averaged = {}
        if rounded:
            self._keep(rounded)

    def subtract(self) -> None:
        """Call it before gradients are averaged; a second call does nothing."""
        if self.checksum or not self._means:
            return
        self._drop_cleared()
        with outside_modes():
            for param, mean in self._means.items():
                gradient = _gradient_of(param)
                gradient.sub_(mean.to(gradient.device))
            for sums in to_host([*map(_sums_of_bits, self._means.values())]):
                self.checksum = zlib.crc32(sums.numpy().tobytes(), self.checksum) >> 1 or 1

    def restore(self) -> None:
        """Adds what was subtracted, if anything."""
        if not self.checksum:
            return
        self.checksum = 0
        self._drop_cleared()
        with outside_modes():
            for param, mean in self._means.items():
                gradient = _gradient_of(param)
                gradient.add_(mean.to(gradient.device))

    def end_average(self, rounded: Iterable[Tensor]) -> None:
        """Call it after an average, with the parameters if it had 4 or 2 bits."""
        if self.checksum and self._is_same_step and self._advice:
            self._warn(self._advice)
            self._advice = ""
        self.forget()
        self._averaged = {id(param): param for param in rounded}
        self._is_same_step = True

    def release(self, params: Iterable[Tensor]) -> None:
        """Call it when a step uses the gradients of these parameters, or they are cleared."""
        if not (self._averaged or self._means):
            return
        count = len(self._averaged) + len(self._means)
        for param in params:
            self._averaged.pop(id(param), None)
            # A pass that is still running will add its means again.
            if self._means and not self.checksum:
                self._means.pop(param, None)
        self._is_same_step &= count == len(self._averaged) + len(self._means)

    def forget(self) -> None:
        """Restores the gradients and frees all copies."""
        self.restore()
        self._averaged = {}
        self._means = {}

    @outside_modes()
    def _keep(self, params: list[Tensor]) -> None:
        gradients = [*map(_gradient_of, params)]
        peaks = to_host([gradient.abs().max() for gradient in gradients])
        nbytes = sum(gradient.nbytes for gradient in gradients)
        devices = {gradient.device for gradient in gradients if not gradient.is_cpu}
        fits = all(self._fits(nbytes, device) for device in devices)
        for param, gradient, peak in zip(params, gradients, peaks, strict=True):
            if 0 < peak < torch.inf:
                self._means[param] = gradient.to(gradient.device if fits else "cpu", copy=True)

    def _fits(self, nbytes: int, device: torch.device) -> bool:
        """An earlier copy has raised the peak, so its memory no longer counts as free."""
        free = free_bytes(device)
        if free == torch.inf:
            return True
        used = torch.accelerator.memory_allocated(device)
        if nbytes <= free:
            self._limits[device] = max(self._limits.get(device, 0), used + free)
        return used + nbytes <= self._limits.get(device, 0)

    def _drop_cleared(self) -> None:
        self._means = {param: mean for param, mean in self._means.items() if _is_rounded(param)}


def _gradient_of(param: Tensor) -> Tensor:
    """``data`` leaves the version, by which others see the program's changes."""
    assert param.grad is not None
    return local_of(param.grad).data


def _is_rounded(param: Tensor) -> bool:
    if param.grad is None or param.grad.layout is not torch.strided:
        return False
    return bool(matrix_shape(Form.of(_gradient_of(param)).array_shape))


def _sums_of_bits(mean: Tensor) -> Tensor:
    """Unlike sums of floats, they are equal on all kinds of device."""
    flat = flat_of(mean, mean)
    bits = flat.view(torch.int16 if flat.itemsize == 2 else torch.int32)
    # In parts, since a sum first makes a copy in int64.
    return torch.stack([part.sum() for part in torch.split(bits, PIECE_VALUES)])
