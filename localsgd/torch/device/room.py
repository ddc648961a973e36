"""How much memory a device has left, and whether rounds fit into it."""

from __future__ import annotations

import math
from collections.abc import Collection

import torch
from torch import Tensor


def free_bytes(device: torch.device) -> float:
    """Infinity if the vendor does not say."""
    module = torch.get_device_module(device)
    if not hasattr(module, "mem_get_info"):
        return math.inf
    # Between steps, torch's cache also has the memory that activations will need again.
    unused = module.memory_reserved(device) - module.max_memory_allocated(device)
    return float(module.mem_get_info(device)[0] + max(0, unused))


def require_room(
    params: Collection[Tensor], hosts: int, *, is_direct: bool, ranks: int = 1
) -> None:
    """Raises MemoryError if a device cannot keep the arrays of compressed rounds.

    Args:
        ranks: how many ranks of a host divide these arrays.
    """
    # Direct rounds have anchor and momentum. Others have the last result and two errors, and each
    # host a share of anchor and momentum.
    models = 2 if is_direct else 3 + 2 / hosts
    for device in {param.device for param in params if not param.is_cpu} if hosts > 1 else ():
        count = sum(param.numel() for param in params if param.device == device)
        needed = 4 * models * count / ranks
        free = free_bytes(device)
        if needed > free:
            raise MemoryError(
                f"rounds on the device need {needed / 1e6:,.0f} MB of {device}, got "
                f"{free / 1e6:,.0f} MB that are free: leave out outer_on_device, or wrap's "
                "--outer-on-device"
            )
