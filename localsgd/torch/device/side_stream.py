"""Copies of a fragment that overlap training, on one side stream for each device.

1. The training's stream packs the fragment into one buffer. The next step may now change it.
2. The side stream waits for that, and copies the buffer to pinned memory.
3. A background thread waits for the copy, runs the round, and copies the result to the device.
4. When the result is due, the training's stream waits for that copy, and blends.

So the thread that trains never waits for the device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, Protocol

import torch
from torch import Tensor

from localsgd.comm.contract import Array
from localsgd.torch.comm import outside_modes
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.pinning import pinned
from localsgd.torch.versions import device_index


class Ordered(Protocol):
    """A tensor's ``memory``, and another tensor with the order of its elements on the ``host``."""

    @property
    def memory(self) -> Tensor: ...

    @property
    def host(self) -> Tensor: ...


class Outgoing:
    """The current values of parameters of one device, on their way to the host."""

    @outside_modes()
    def __init__(self, slots: Sequence[Ordered]) -> None:
        packed = torch.cat([flat_of(slot.memory, slot.host) for slot in slots])
        with aside(packed.device) as side:
            self._host = _buffer(packed.nbytes)
            self._host.copy_(packed.view(torch.uint8), non_blocking=self._host.is_pinned())
            self._event = side.record_event()
        packed.record_stream(side)

    def wait(self) -> Array:
        """The bytes of the parameters, one after the other, once they are here. Any thread."""
        self._event.synchronize()
        found: Array = self._host.numpy()
        return found


class Incoming:
    """Values for parameters of one device, on their way to it."""

    @outside_modes()
    def __init__(self, device: torch.device, nbytes: int, fill: Callable[[Array], object]) -> None:
        """Starts the copy of the bytes that ``fill`` writes to its argument. Any thread."""
        side = _side_stream(device)
        with using(side):
            host = _buffer(nbytes)
            fill(host.numpy())
            self._values = host.to(device, non_blocking=host.is_pinned())
            self._event = side.record_event()

    @outside_modes()
    def blend(self, slots: Sequence[Ordered], how: Callable[[Tensor, Tensor], object]) -> None:
        """Calls ``how(parameter, values)`` for each, with flat tensors, on the current stream."""
        stream = torch.accelerator.current_stream(self._values.device)
        stream.wait_event(self._event)
        self._values.record_stream(stream)
        rest = self._values
        for slot in slots:
            with changing(slot.memory, slot.host) as flat:
                how(flat, rest[: flat.nbytes].view(flat.dtype))
            rest = rest[flat.nbytes :]


def _buffer(nbytes: int) -> Tensor:
    """Pinned bytes; ordinary ones if the system has too few, as WSL2 may. Their copies block."""
    try:
        return pinned(nbytes)
    except RuntimeError:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu")


@contextmanager
def aside(device: torch.device) -> Iterator[torch.Stream]:
    """Makes the side stream current, after all that the current one has been given."""
    side = _side_stream(device)
    side.wait_stream(torch.accelerator.current_stream(device))
    with using(side):
        yield side


@cache
def _side_stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)


@contextmanager
def using(stream: torch.Stream) -> Iterator[None]:
    """Makes a stream and its device current in this thread.

    ``with stream`` keeps the former one in the stream object, which threads share.
    """
    with device_index(stream.device_index):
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
