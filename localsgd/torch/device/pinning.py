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

from localsgd.arrays.pinnable import Pinnable
from localsgd.comm.communicator import Array, address_of
from localsgd.torch.device.captures import run_outside_captures, watch_captures

# The living buffers that were offered to a driver, by address: the addresses that it has pinned.
_OFFERED: dict[int, range] = {}


def pinned(nbytes: int) -> Tensor:
    """New pinned bytes. torch reuses them only after the copies that were queued have ended."""
    return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True)


def is_pinned(host: Tensor) -> bool:
    """Whether all of a dense tensor is pinned; CUDA refuses to copy one that is partly pinned."""
    first = host.data_ptr()
    last = first + host.nbytes - 1
    # A copy, since other threads and finalizers change it.
    blocks = _OFFERED.copy().values()
    if any(first in block and last in block for block in blocks):
        return True
    # torch only looks at where the storage begins, which is right for the memory that it pins.
    storage = host.untyped_storage().data_ptr()
    return host.is_pinned() and not any(storage in block for block in blocks)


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
    _OFFERED[address] = range(0)
    finalize(buffer, _OFFERED.pop, address, None)
    # Otherwise every rank would create a context on the first device.
    with torch.accelerator.device_index(device.index):
        if int(cudart().cudaHostRegister(address, buffer.nbytes, 0)) == 0:
            _OFFERED[address] = range(address, address + buffer.nbytes)
            unpin = partial(_unpin, cudart(), address, device, buffer.base)
            finalize(buffer, _release, unpin, os.getpid()).atexit = False
        else:
            # The next kernel reports the refusal as its own error, so this one takes it.
            with suppress(RuntimeError):
                torch.ones(1, device=device)


def pin_buffers(pinnable: Pinnable, device: torch.device) -> None:
    """Pins the buffers of fragments at their first use, and unpins them if a second device follows.

    Fragments may share a buffer, and nothing orders the copies of different devices.
    """
    if pinnable.device is None:
        pinnable.device = device
        if device.type != "cpu":
            pinnable.wait_for_device = partial(torch.accelerator.synchronize, device)
        for block in pinnable.blocks:
            pin(block, device)
    elif device != pinnable.device:
        pinnable.blocks = ()


def _release(unpin: Callable[[], None], process: int) -> None:
    # A forked process, such as a loader's, cannot use the device.
    if os.getpid() == process:
        run_outside_captures(unpin)


def _unpin(runtime: Any, address: int, device: torch.device, memory: object) -> None:
    """``memory`` is only kept alive, since it must not be freed while it is pinned."""
    with torch.accelerator.device_index(device.index):
        torch.accelerator.synchronize()  # a queued copy may still read the buffer
        runtime.cudaHostUnregister(address)
