"""The default random generators of accelerators, from which dropout draws on them."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from localsgd.torch.distributed.versions import current_accelerator


class DefaultGenerator:
    """The default generator of a device, which torch has no general way to return."""

    def __init__(self, device: torch.device) -> None:
        self.device = device

    def get_state(self) -> Tensor:
        state: Tensor = torch.get_device_module(self.device).get_rng_state(self.device)
        return state

    def set_state(self, state: Tensor) -> None:
        torch.get_device_module(self.device).set_rng_state(state, self.device)


def default_generators(tensors: Iterable[Tensor]) -> list[DefaultGenerator]:
    """Those of the accelerators with these tensors; if there are none, of the one in use."""
    accelerator = current_accelerator()
    if accelerator is None:
        return []
    devices = dict.fromkeys(tensor.device for tensor in tensors)
    found = [device for device in devices if device.type == accelerator.type]
    # Asking for the current device would start the driver in a program that does not use it.
    if not found and getattr(torch.get_device_module(accelerator), "is_initialized", bool)():
        found = [torch.device(accelerator.type, torch.accelerator.current_device_index())]
    return [DefaultGenerator(device) for device in found]
