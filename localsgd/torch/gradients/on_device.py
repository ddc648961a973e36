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
from torch.futures import Future

from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Array
from localsgd.comm.waiting import Background
from localsgd.core.options.gradient_exchange import Exchange
from localsgd.core.options.gradient_pieces import Layout
from localsgd.torch.device import Download, Link, to_device, to_host
from localsgd.torch.device.compressed import has_float64
from localsgd.torch.device.flat import flat_of
from localsgd.torch.device.forms import Form, array_on
from localsgd.torch.device.side_stream import aside, using
from localsgd.torch.distributed import outside_modes
from localsgd.torch.gradients.device_codec import device_codec, write_sum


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
        ready = Ready(device)
    make_piece = partial(_DevicePiece, gradients, ready)
    exchange.start_between_hosts(gradients, make_piece, partial(ready.end, on_end), ready.query)


def complete(future: Future[Tensor], bucket: Tensor) -> None:
    """Gives DDP a bucket when the current stream has written it, or the error of its device.

    The future must have no ``devices``. With them, ``set_result`` records an event, and if a failed
    GPU refuses that, nothing can wake the thread that waits.
    """
    try:
        if not bucket.is_cpu:
            torch.accelerator.current_stream(bucket.device).synchronize()
        future.set_result(bucket)
    except Exception as error:
        # type: torch annotates the error as a result
        future.set_exception(error)  # type: ignore[arg-type]
        raise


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


class Ready:
    """The point in the current stream at which gradients are complete, for the background."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._event = torch.accelerator.current_stream(device).record_event()

    def query(self) -> bool:
        """Whether the device has reached this point."""
        self._select_device()
        return self._event.query()

    @contextmanager
    def codec_stream(self) -> Iterator[torch.Stream]:
        """Makes the codec's stream current, and lets it wait for this point."""
        self._select_device()
        with outside_modes(), using(stream := _codec_stream(self.device)):
            stream.wait_event(self._event)
            yield stream

    def end(self, on_end: Callable[[], None]) -> None:
        """Calls a function on the codec's stream; even if that fails, or DDP would wait forever."""
        with ExitStack() as stack:
            try:
                stack.enter_context(self.codec_stream())
            finally:
                on_end()

    def _select_device(self) -> None:
        # A new thread starts with GPU 0, where freeing an event would create a context.
        if Background.has_thread:
            torch.accelerator.set_device_index(self.device.index)


@cache
def _codec_stream(device: torch.device) -> torch.Stream:
    # The link is idle while the codec's kernels wait behind those of the backward pass.
    return torch.Stream(device, priority=-1)


@dataclass
class _DevicePiece:
    """As ``HostPiece``; the gradients are complete at ``ready``."""

    gradients: Sequence[Tensor]
    ready: Ready
    codec: Levels
    layout: Layout
    shares: dict[int, float]

    @property
    def nbytes(self) -> int:
        return self.layout.nbytes

    def write(self, message: Array) -> None:
        device = self.ready.device
        with self.ready.codec_stream():
            if not has_float64(device):
                self._write_on_host(message)
                return
            encoded = torch.zeros(self.nbytes, dtype=torch.uint8, device=device)
            for stack in self.layout.stacks:
                tiles = stack.views(self.gradients)
                records = encoded[stack.place]
                if stack.shape:
                    device_codec(self.codec, tiles[0]).encode(self.codec, tiles, records)
                else:
                    torch.cat(tiles, out=records.view(tiles[0].dtype))
            Download([(encoded, torch.from_numpy(message))]).wait()

    def _write_on_host(self, message: Array) -> None:
        """The encoder adds in float64; the decoder does not need it."""
        for stack in self.layout.stacks:
            tiles = to_host(stack.views(self.gradients))
            records = message[stack.place]
            if stack.shape:
                for tile, record in zip(tiles, records.reshape(len(tiles), -1), strict=True):
                    self.codec.encode(array_on(tile), record)
            else:
                records[:] = torch.cat(tiles).view(torch.uint8).numpy()

    def read(self, messages: Array) -> None:
        device = self.ready.device
        with self.ready.codec_stream() as stream:
            # Otherwise the messages of all pieces could pile up in pinned memory.
            stream.synchronize()
            (received,) = to_device([torch.from_numpy(messages)], [device])
            for stack in self.layout.stacks:
                tiles = stack.views(self.gradients)
                records = received[:, stack.place]
                if stack.shape:
                    decoder = device_codec(self.codec, tiles[0])
                    decoder.decode_sum(self.codec, records, self.shares, tiles)
                else:
                    values = records.view(tiles[0].dtype)
                    values = values.to(torch.promote_types(values.dtype, torch.float32))
                    write_sum((values[host] * share for host, share in self.shares.items()), tiles)
