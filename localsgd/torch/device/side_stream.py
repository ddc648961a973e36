"""Copies of a fragment that overlap training, on one side stream for each device.

1. The training's stream packs the fragment into one buffer. The next step may now change it.
2. A background thread copies that buffer to the host on the side stream, runs the round, and copies
   the result to the device.
3. When the result is due, the training's stream waits for that copy, and blends.

So the thread that trains never waits for the device.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from localsgd.comm.communicator import Array
from localsgd.torch.device.captures import watch_captures
from localsgd.torch.device.transfers import Download, Pair, upload
from localsgd.torch.distributed import outside_modes


class Outgoing:
    """The current values of flat tensors of one device, on their way to arrays of the host."""

    @outside_modes()
    def __init__(self, flats: Sequence[Tensor], arrays: Sequence[Array]) -> None:
        """Both have the same values one after the other, but may divide them differently."""
        watch_captures()
        self._packed, self._arrays = torch.cat([*flats]), arrays
        with aside(self._packed.device) as side:
            self._packed.record_stream(side)

    @outside_modes()
    def wait(self) -> None:
        """Fills the arrays. Any thread."""
        with using(_side_stream(self._packed.device)):
            Download(_pairs(self._packed.view(torch.uint8), self._arrays)).wait()


class Incoming:
    """The values of arrays, on their way to a device."""

    @outside_modes()
    def __init__(self, device: torch.device, arrays: Sequence[Array]) -> None:
        """Any thread."""
        side = _side_stream(device)
        nbytes = sum(array.nbytes for array in arrays)
        with using(side):
            self._rest = torch.empty(nbytes, dtype=torch.uint8, device=device)
            upload(_pairs(self._rest, arrays))
            self._event: torch.Event | None = side.record_event()

    def take(self, like: Tensor) -> Tensor:
        """The next values, as many as a flat tensor has, for use on the current stream."""
        if self._event is not None:
            stream = torch.accelerator.current_stream(self._rest.device)
            with torch.accelerator.device_index(stream.device_index):
                stream.wait_event(self._event)
                self._event = None
            self._rest.record_stream(stream)
        taken = self._rest[: like.nbytes]
        self._rest = self._rest[like.nbytes :]
        return taken.view(like.dtype)


def _pairs(packed: Tensor, arrays: Sequence[Array]) -> Iterator[Pair]:
    parts = torch.split(packed, [it.nbytes for it in arrays])
    return zip(parts, (torch.from_numpy(it.view(np.uint8)) for it in arrays), strict=True)


@contextmanager
def aside(device: torch.device) -> Iterator[torch.Stream]:
    """Makes the side stream current, after all that the current one has been given."""
    side = _side_stream(device)
    current = torch.accelerator.current_stream(device)
    with using(side):
        side.wait_stream(current)
        yield side


@cache
def _side_stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)


@contextmanager
def using(stream: torch.Stream) -> Iterator[None]:
    """Makes a stream and its device current in this thread.

    ``with stream`` keeps the former one in the stream object, which threads share.
    """
    with torch.accelerator.device_index(stream.device_index):
        before = torch.accelerator.current_stream()
        torch.accelerator.set_stream(stream)
        try:
            yield
        finally:
            torch.accelerator.set_stream(before)


def wait_for_devices(optim: Any) -> None:
    """Waits for the training's stream, but not for the side stream, on the optimizer's devices."""
    for device in {param.device for group in optim.param_groups for param in group["params"]}:
        if device.type != "cpu":
            torch.accelerator.current_stream(device).synchronize()


def is_capturing(device: torch.device) -> bool:
    """Whether the current stream records a graph, in which nothing may wait or use the host."""
    if device.type in ("cpu", "meta"):
        return False
    return bool(getattr(torch.get_device_module(device), "is_current_stream_capturing", bool)())
