"""Gradients in 4 or 2 bits on a device, which encodes and decodes; only messages reach the host.

The thread that trains only records an event. The background thread of the communicator queues the
codec behind that event, and waits for the messages. It has its own stream, since the side stream
follows the training, whose thread may be a whole pass ahead of the device.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, partial

import torch
from torch import Tensor

from localsgd.comm.codecs.levels import Levels
from localsgd.comm.contract import Array
from localsgd.gradients.exchange import Exchange
from localsgd.gradients.pieces import Layout, Stack
from localsgd.torch.arrays import Form
from localsgd.torch.comm import outside_modes
from localsgd.torch.device import Download, Link, to_device
from localsgd.torch.device.flat import flat_of
from localsgd.torch.device.side_stream import aside, using
from localsgd.torch.gradients import levels


@outside_modes()
def start_on_device(
    exchange: Exchange,
    gradients: Sequence[Tensor],
    link: Link | None,
    weights: Sequence[float],
    *,
    on_end: Callable[[], None] = lambda: None,
    overlaps: bool = True,
) -> None:
    """As ``Exchange.start``, for contiguous tensors of one dtype and device.

    Keep them until ``follow_codec``, or until the stream that is current in ``on_end`` is awaited.

    Args:
        link, weights: the devices of this host, and their weights; None leaves out their mean.
        overlaps: whether that mean may run beside the current stream.
    """
    device = gradients[0].device
    with aside(device) if link is not None and overlaps else nullcontext():
        if link is not None:
            link.average([grad.view(-1) for grad in gradients], weights)
        ready = torch.accelerator.current_stream(device).record_event()

    def end() -> None:
        with ExitStack() as stack:
            # DDP would wait forever if an error of the device prevented the call.
            try:
                stack.enter_context(behind(ready, device))
            finally:
                on_end()

    exchange.start_between_hosts(gradients, partial(_DevicePiece, gradients, ready), end)


def follow_codec(device: torch.device) -> None:
    """After ``Exchange.wait``, lets the current stream wait for the means."""
    torch.accelerator.current_stream(device).wait_stream(_codec_stream(device))


def in_memory_order(param: Tensor) -> Tensor:
    """A contiguous view of a parameter's gradient, which gets its layout; zeros if it has none."""
    form = Form.of(param)
    grad = param.grad
    if grad is None or grad.is_conj() or not grad.permute(form.order).is_contiguous():
        param.grad = form.shaped(param.real.new_zeros(form.array_shape))
        if grad is not None:
            param.grad.copy_(grad)
    assert param.grad is not None
    return flat_of(param.grad, param.grad).view(form.array_shape)


@contextmanager
def behind(event: torch.Event, device: torch.device) -> Iterator[None]:
    """In the background, makes the codec's stream current, after an event."""
    with outside_modes(), using(stream := _codec_stream(device)):
        stream.wait_event(event)
        yield


@cache
def _codec_stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)


@dataclass
class _DevicePiece:
    """As ``HostPiece``; the gradients are complete at ``ready``."""

    gradients: Sequence[Tensor]
    ready: torch.Event
    codec: Levels
    layout: Layout
    shares: dict[int, float]

    @property
    def nbytes(self) -> int:
        return self.layout.nbytes

    def write(self, message: Array) -> None:
        device = self.gradients[0].device
        with behind(self.ready, device):
            encoded = torch.zeros(self.nbytes, dtype=torch.uint8, device=device)
            for stack in self.layout.stacks:
                tiles = stack.views(self.gradients)
                records = encoded[stack.place]
                if stack.shape:
                    matrices = torch.stack(tiles) if tiles[1:] else tiles[0][None]
                    levels.encode(self.codec, matrices, records.view(len(tiles), -1))
                else:
                    records.view(tiles[0].dtype).copy_(torch.cat(tiles))
            Download([(encoded, torch.from_numpy(message))]).wait()

    def read(self, messages: Array) -> None:
        device = self.gradients[0].device
        with behind(self.ready, device):
            # Otherwise the messages of all pieces could pile up in pinned memory.
            _codec_stream(device).synchronize()
            (received,) = to_device([torch.from_numpy(messages)], [device])
            for stack in self.layout.stacks:
                terms = (self._term(stack, received, host) for host in self.shares)
                total = next(terms)
                for term in terms:
                    total += term
                tiles = [tile.view(-1) for tile in stack.views(self.gradients)]
                torch._foreach_copy_(tiles, torch.split(total.reshape(-1), [*map(len, tiles)]))

    def _term(self, stack: Stack, messages: Tensor, host: int) -> Tensor:
        records = messages[host, stack.place]
        share = self.shares[host]
        if stack.shape:
            return levels.decode(
                self.codec, records.view(len(stack.tiles), -1), share, *stack.shape
            )
        dtype = self.gradients[0].dtype
        return records.view(dtype).to(torch.promote_types(dtype, torch.float32)) * share
