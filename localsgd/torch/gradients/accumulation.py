"""``Accumulation``: keeps the mean of a step's earlier passes out of the codec of 4 and 2 bits.

Without ``no_sync``, each backward pass adds to the last mean, and the sum is averaged again.
Rounding it again and again would inflate the first batches and swallow the last ones. So:

    gradient = earlier mean + mean of rounded(gradient - earlier mean)

The earlier mean is copied only when another pass begins, so other programs need no memory for it.
By then the program may have changed it, and differently on each rank. Ranks therefore compare a
checksum, and if that differs, they also take the exact mean of their results.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable

import torch
from torch import Tensor

from localsgd.gradients.pieces import PIECE_VALUES, matrix_shape
from localsgd.torch.arrays import Form, local_of
from localsgd.torch.comm import outside_modes
from localsgd.torch.device import to_host
from localsgd.torch.device.flat import flat_of

CHECKSUM_BITS = 31


def advice(remedy: str) -> str:
    return (
        f"several backward passes of a step send their gradients. With {remedy} for all but the "
        "last, a step would send them once, and save the memory of a copy of them"
    )


class Accumulation:
    """One rank's side; nothing here is collective.

    Attributes:
        checksum: that of the means that are now subtracted; 0 for none.
    """

    def __init__(self) -> None:
        self._means: dict[Tensor, Tensor] = {}
        self.checksum = 0

    @outside_modes()
    def keep(self, params: Iterable[Tensor]) -> None:
        """Copies the averaged gradients, before a pass adds to them. Waits for their device."""
        self.forget()
        rounded = [param for param in params if _is_rounded(param)]
        peaks = to_host([_gradient_of(param).abs().max() for param in rounded])
        for param, peak in zip(rounded, peaks, strict=True):
            if 0 < peak < torch.inf:
                self._means[param] = _gradient_of(param).clone()

    def subtract(self) -> None:
        """Call it before gradients are averaged; a second call does nothing."""
        if self.checksum or not self._means:
            return
        self._means = {param: mean for param, mean in self._means.items() if _is_rounded(param)}
        with outside_modes():
            for param, mean in self._means.items():
                _gradient_of(param).sub_(mean)
            for sums in to_host([*map(_sums_of_bits, self._means.values())]):
                self.checksum = zlib.crc32(sums.numpy().tobytes(), self.checksum) >> 1 or 1

    def restore(self) -> None:
        """Adds what was subtracted, if anything."""
        if not self.checksum:
            return
        self.checksum = 0
        with outside_modes():
            for param, mean in self._means.items():
                if param.grad is not None:
                    _gradient_of(param).add_(mean)

    def forget(self) -> None:
        """Restores the gradients and frees the copies."""
        self.restore()
        self._means = {}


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
