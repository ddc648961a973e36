"""The arrays of rounds on a device. They stay there until the host reads one (``Lendable``)."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from localsgd.comm.communicator import Array
from localsgd.comm.reduction.formulas import slowmo_step
from localsgd.outer import Anchor
from localsgd.store import Lendable
from localsgd.torch.device.forms import tensor_on
from localsgd.torch.device.mean import Step
from localsgd.torch.device.transfers import Download, to_device


class _Borrowed:
    """Copies of some arrays on a device, which have their values."""

    def __init__(self, arrays: Mapping[str, Array], device: torch.device) -> None:
        self.device = device
        self._hosts = {name: tensor_on(array) for name, array in arrays.items()}
        copies = to_device([*self._hosts.values()], [device] * len(arrays))
        self.tensors = dict(zip(self._hosts, copies, strict=True))

    def give_back(self) -> None:
        Download((self.tensors[name], host) for name, host in self._hosts.items()).wait()


def borrow(arrays: Mapping[str, Array], device: torch.device) -> Mapping[str, Tensor]:
    """The tensors that have the values of these arrays from now on."""
    assert isinstance(arrays, Lendable)
    borrowed = arrays.borrower
    if not isinstance(borrowed, _Borrowed) or borrowed.device != device:
        arrays.borrower = borrowed = _Borrowed(dict(arrays), device)
    return borrowed.tensors


def has_formula(update: object) -> bool:
    """Whether an update of a mean is an outer step that also works on tensors."""
    return isinstance(update, Anchor) and update.scalar_step is not None


def outer_step(anchor: Anchor, device: torch.device, *, finite: bool = False) -> Step:
    """The step for a part of the arrays; with ``finite``, only where the mean is finite."""
    assert anchor.scalar_step is not None
    formula, numbers = anchor.scalar_step
    tensors = borrow(anchor.arrays, device)

    def step(part: slice, mean: Tensor) -> Tensor:
        kept = [tensors[name][part] for name in anchor.names]
        arguments: list[Tensor | float] = [*(old.to(mean.dtype) for old in kept), *numbers]
        if formula is slowmo_step:
            # CUDA would multiply by the reciprocal of a number on the host, with other bits.
            arguments[-1] = mean.new_full((), numbers[-1])
        results: tuple[Tensor, ...] = formula(mean, *arguments)
        is_finite = mean.isfinite() if finite else None
        for old, new in zip(kept, results, strict=True):
            old.copy_(new if is_finite is None else new.where(is_finite, old))
        return results[0]

    return step
