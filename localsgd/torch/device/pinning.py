"""Pinned memory, which a device can read and write while the host continues."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any
from weakref import finalize

import numpy as np
import torch
from torch import Tensor

from localsgd.comm.communicator import Array, address_of

# The addresses of living buffers that were offered to a driver.
_OFFERED: set[int] = set()


def pinned(nbytes: int) -> Tensor:
    """New pinned bytes. torch reuses them only after the copies that were queued have ended."""
    return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)


def pin(buffer: Array, device: torch.device) -> None:
    """Tries once to pin a buffer for as long as it exists, so that copies need no detour.

    torch can only do this through CUDA's runtime, which may refuse, as under WSL2.
    """
    address = address_of(buffer)
    if device.type == "cpu" or not buffer.nbytes or address in _OFFERED:
        return
    cudart = getattr(torch.get_device_module(device), "cudart", None)
    if cudart is None:
        return
    owner = buffer.base if isinstance(buffer.base, np.ndarray) else buffer
    _OFFERED.add(address)
    finalize(owner, _OFFERED.discard, address)
    # Otherwise every rank would create a context on the first device.
    with torch.accelerator.device_index(device.index):
        if int(cudart().cudaHostRegister(address, buffer.nbytes, 0)) == 0:
            finalize(owner, _unpin, cudart(), address, device, os.getpid()).atexit = False
        else:
            # The next kernel reports the refusal as its own error, so this one takes it.
            with suppress(RuntimeError):
                torch.ones(1, device=device)


def _unpin(runtime: Any, address: int, device: torch.device, process: int) -> None:
    # A forked process, such as a loader's, cannot use the device.
    if os.getpid() == process:
        with torch.accelerator.device_index(device.index):
            torch.accelerator.synchronize()  # a queued copy may still read the buffer
            runtime.cudaHostUnregister(address)
