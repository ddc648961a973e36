"""Pinned memory, which a device can read and write while the host continues."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import finalize

import torch
from torch import Tensor

from localsgd.comm.communicator import Array, address_of
from localsgd.torch.device.captures import run_outside_captures, watch_captures

# The addresses of living buffers that were offered to a driver.
_OFFERED: set[int] = set()


def pinned(nbytes: int) -> Tensor:
    """New pinned bytes. torch reuses them only after the copies that were queued have ended."""
    return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)


def pin(buffer: Array, device: torch.device) -> None:
    """Tries once to pin a buffer for as long as it exists, so that copies need no detour.

    torch can only do this through CUDA's runtime, which may refuse, as under WSL2. The buffer must
    be a view, as those of ``Communicator.allocate`` are, so that its memory can outlive it.
    """
    address = address_of(buffer)
    if device.type == "cpu" or not buffer.nbytes or address in _OFFERED:
        return
    cudart = getattr(torch.get_device_module(device), "cudart", None)
    if cudart is None or buffer.base is None:
        return
    watch_captures()
    _OFFERED.add(address)
    finalize(buffer, _OFFERED.discard, address)
    # Otherwise every rank would create a context on the first device.
    with torch.accelerator.device_index(device.index):
        if int(cudart().cudaHostRegister(address, buffer.nbytes, 0)) == 0:
            unpin = partial(_unpin, cudart(), address, device, buffer.base)
            finalize(buffer, _release, unpin, os.getpid()).atexit = False
        else:
            # The next kernel reports the refusal as its own error, so this one takes it.
            with suppress(RuntimeError):
                torch.ones(1, device=device)


def _release(unpin: Callable[[], None], process: int) -> None:
    # A forked process, such as a loader's, cannot use the device.
    if os.getpid() == process:
        run_outside_captures(unpin)


def _unpin(runtime: Any, address: int, device: torch.device, memory: object) -> None:
    """``memory`` is only kept alive, since it must not be freed while it is pinned."""
    with torch.accelerator.device_index(device.index):
        torch.accelerator.synchronize()  # a queued copy may still read the buffer
        runtime.cudaHostUnregister(address)
