"""Copies of many tensors between devices and the host, in order with the current stream.

Pinned memory is copied directly. Other memory goes through two pinned buffers of 8 MiB, which
costs a pass over it and a wait for each piece. No device is ever given pageable memory, since
vendors differ in when they read it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.pinning import is_pinned, pinned
from localsgd.torch.distributed import outside_modes

# A tensor, and a dense one on the host with its shape and dtype.
type Pair = tuple[Tensor, Tensor]

PIECE_BYTES = 8 << 20


class Download:
    """Copies of tensors to the host, with one wait for all of them."""

    @outside_modes()
    def __init__(self, pairs: Iterable[Pair] = ()) -> None:
        """Starts the copies; the tensors must not change until ``wait`` has returned."""
        self._events: list[torch.Event] = []
        self._staged: dict[torch.device, list[Pair]] = {}
        for device, own in _by_device(pairs).items():
            if device.type == "cpu":
                torch._foreach_copy_([host for _, host in own], [tensor for tensor, _ in own])
                continue
            for tensor, host in own:
                there, here = _bytes(flat_of(tensor, host)), _bytes(flat_of(host, host))
                if is_pinned(here):
                    here.copy_(there, non_blocking=True)
                else:
                    self._staged.setdefault(device, []).append((there, here))
            self._events.append(record_event(device))

    @outside_modes()
    def wait(self) -> None:
        """Returns when the host has all values, and may change them."""
        while self._staged:
            _download_in_pieces(*self._staged.popitem())
        while self._events:
            if not (event := self._events.pop()).query():
                event.synchronize()

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has nothing to wait for."""
        return Download, ()


@outside_modes()
def upload(pairs: Iterable[Pair]) -> None:
    """Copies values from the host to tensors, without waiting for the end.

    If the host's memory is pinned, it may be changed again only after a ``Download`` to it, which
    follows on the same stream, or on one that the program has ordered after it.
    """
    for device, own in _by_device(pairs).items():
        if device.type == "cpu":
            targets = [tensor.detach() if tensor.requires_grad else tensor for tensor, _ in own]
            torch._foreach_copy_(targets, [host for _, host in own])
            continue
        with ExitStack() as stack:
            staged = []
            for tensor, host in own:
                there = _bytes(stack.enter_context(changing(tensor, host)))
                here = _bytes(flat_of(host, host))
                if is_pinned(here):
                    there.copy_(here, non_blocking=True)
                else:
                    staged.append((there, here))
            _upload_in_pieces(device, staged)


@outside_modes()
def to_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """The tensors on the host, with one wait for all; those on the CPU are not copied."""
    found = [t.detach() if t.is_cpu else torch.empty_like(t, device="cpu") for t in tensors]
    Download(pair for pair in zip(tensors, found, strict=True) if not pair[0].is_cpu).wait()
    return found


@outside_modes()
def to_device(values: Sequence[Tensor], devices: Sequence[torch.device]) -> list[Tensor]:
    """Tensors of the host, each on its device; those for the CPU are not copied."""
    found = [
        host if device.type == "cpu" else torch.empty_like(host, device=device)
        for host, device in zip(values, devices, strict=True)
    ]
    upload(pair for pair in zip(found, values, strict=True) if not pair[0].is_cpu)
    return found


def record_event(device: torch.device, *, enable_timing: bool = False) -> torch.Event:
    """An event on a device's current stream, for the host to wait for.

    A ``torch.Event`` selects the former GPU again when it is recorded, timed or freed, which
    creates a context there. The class of the device's own module does not.
    """
    kind = getattr(torch.get_device_module(device), "Event", torch.Event)
    with torch.accelerator.device_index(device.index):
        event: torch.Event = kind(enable_timing=enable_timing)
        event.record()
    return event


def _download_in_pieces(device: torch.device, pairs: Sequence[Pair]) -> None:
    running: list[tuple[torch.Event, list[Pair]]] = []

    def finish_oldest() -> None:
        event, copies = running.pop(0)
        event.synchronize()
        for staging, here in copies:
            here.copy_(staging)

    for piece in _pieces(device, pairs):
        for there, staging, _ in piece:
            staging.copy_(there, non_blocking=staging.is_pinned())
        event = record_event(device)
        running.append((event, [(staging, here) for _, staging, here in piece]))
        if len(running) == 2:
            finish_oldest()
    finish_oldest()


def _upload_in_pieces(device: torch.device, pairs: Sequence[Pair]) -> None:
    running: list[torch.Event] = []
    for piece in _pieces(device, pairs):
        for there, staging, here in piece:
            there.copy_(staging.copy_(here), non_blocking=staging.is_pinned())
        running.append(record_event(device))
        if len(running) == 2:
            # Otherwise a busy device would have the whole model in pinned buffers.
            running.pop(0).synchronize()


def _pieces(
    device: torch.device, pairs: Sequence[Pair]
) -> Iterator[list[tuple[Tensor, Tensor, Tensor]]]:
    """Divides bytes into pieces: the parts on the device, in a new pinned buffer, on the host."""
    rest, left = [*reversed(pairs)], sum(len(here) for _, here in pairs)
    while left:
        with torch.accelerator.device_index(device.index):
            room, piece = _staging(min(left, PIECE_BYTES)), []
        left -= len(room)
        while len(room):
            there, here = rest.pop()
            count = min(len(here), len(room))
            piece.append((there[:count], room[:count], here[:count]))
            room = room[count:]
            if count < len(here):
                rest.append((there[count:], here[count:]))
        yield piece


def _staging(nbytes: int) -> Tensor:
    """Pinned bytes; ordinary ones if the system has too few, as WSL2 may. Their copies block."""
    try:
        return pinned(nbytes)
    except RuntimeError:
        return torch.empty(nbytes, dtype=torch.uint8, device="cpu")


def _by_device(pairs: Iterable[Pair]) -> dict[torch.device, list[Pair]]:
    found: dict[torch.device, list[Pair]] = {}
    on_cpu = []
    for pair in pairs:
        tensor = pair[0]
        # Making and hashing a device takes longer than the copy of a small tensor.
        if tensor.is_cpu:
            on_cpu.append(pair)
        elif tensor.numel():
            found.setdefault(tensor.device, []).append(pair)
    return {**found, torch.device("cpu"): on_cpu} if on_cpu else found


def _bytes(flat: Tensor) -> Tensor:
    return flat.view(torch.uint8)
