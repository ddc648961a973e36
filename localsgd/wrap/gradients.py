"""Averages gradients in the two cases that torch has nothing for: compressed, and after a pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from math import prod
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from localsgd.comm import Codec, Communicator, Topology
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Request
from localsgd.core.options.gradient_exchange import Exchange
from localsgd.torch.device import Link, to_host, upload
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.forms import Form, array_on
from localsgd.torch.distributed import outside_modes
from localsgd.torch.gradients.accumulation import CHECKSUM_BITS
from localsgd.torch.gradients.on_device import Ready, complete, follow_codec, start_on_device
from localsgd.torch.tuning.copies import buckets_of


class Route:
    """The ranks that average gradients, and the codec between hosts; None is exact."""

    def __init__(
        self,
        group: Callable[[], dist.ProcessGroup],
        comm: Communicator,
        codec: Codec | Levels | None = None,
        *,
        host_group: dist.ProcessGroup | None = None,
        overlaps_within_host: bool = True,
    ) -> None:
        """Collective with ``Levels``.

        Args:
            group: called only between passes, unless there is a codec.
            comm: the same ranks, for a codec.
            host_group: for ``Levels``, connects this host's devices if it has several.
            overlaps_within_host: whether its collectives may run beside those of the program.
        """
        self.group = group
        self.codec = codec
        self._comm = comm
        self._host_group = host_group
        self._overlaps_within_host = overlaps_within_host
        self._exchange = Exchange(comm, codec) if isinstance(codec, Levels) else None
        self._requests: list[Request] = []

    @outside_modes()
    def average(self, gradients: Sequence[Tensor]) -> None:
        """Sets gradients to their mean, in place. Collective."""
        for gradient in gradients:
            if gradient.is_sparse:
                self._average(gradient)
        dense = [grad for grad in gradients if not grad.is_sparse and grad.numel()]
        if self._exchange is not None:
            self._exchange_all(dense)
            return
        for bucket in buckets_of(dense):
            flat = torch.cat([it.reshape(-1) for it in bucket])
            self._average(flat)
            means = torch.split(flat, [it.numel() for it in bucket])
            for it, mean in zip(bucket, means, strict=True):
                it.copy_(mean.view(it.shape))

    def start(self, bucket: Any) -> Future[Tensor]:
        """DDP's communication hook; call ``finish`` after the pass.

        Each bucket ends by itself: DDP may skip the last one, and ``Join`` has no pass.
        """
        buffer = bucket.buffer()
        future: Future[Tensor] = Future()
        end = partial(complete, future, buffer)
        if buffer.is_sparse:
            self._average(buffer)
            end()
        elif self._exchange is None:
            self._start_reduction(buffer, end)
        else:
            # A bucket has each gradient in the memory order of its parameter.
            shapes = [Form.of(param).array_shape for param in bucket.parameters()]
            flat = flat_of(buffer, buffer)
            parts = zip(torch.split(flat, [*map(prod, shapes)]), shapes, strict=True)
            self._start_exchange([part.view(shape) for part, shape in parts], flat, end)
        return future

    @property
    def has_few_bits(self) -> bool:
        return self._exchange is not None

    def exact(self) -> Route:
        return Route(self.group, self._comm)

    def compare(self, checksum: int) -> Callable[[], bool]:
        """Sends a checksum along with gradients in 4 or 2 bits, so without a wait. Collective.

        Returns:
            A function that tells all ranks after ``finish`` whether they had the same one.
        """
        assert self._exchange is not None
        bits = (checksum >> np.arange(CHECKSUM_BITS) & 1).astype(np.float32)
        self._exchange.start([bits])
        return lambda: bool(np.abs(bits - bits.round()).max() < 0.5 / self._comm.size)

    def finish(self) -> None:
        """Raises the errors of the hook."""
        while self._requests:
            self._requests.pop(0).wait()
        if self._exchange is not None:
            self._exchange.wait()

    def _start_reduction(self, buffer: Tensor, end: Callable[[], None]) -> None:
        ready = None if buffer.is_cpu else Ready(buffer.device)

        def average(comm: Communicator) -> None:
            with ExitStack() as stack:
                try:
                    if ready is not None:
                        stack.enter_context(ready.codec_stream())
                    self._average(buffer)
                finally:
                    end()

        self._requests.append(self._comm.start(average))

    def _exchange_all(self, gradients: Sequence[Tensor]) -> None:
        with ExitStack() as stack:
            for bucket in buckets_of(gradients):
                flats = [stack.enter_context(changing(grad, grad)) for grad in bucket]
                pairs = zip(flats, bucket, strict=True)
                self._start_exchange([flat.view(Form.of(grad).array_shape) for flat, grad in pairs])
            self.finish()
            for device in {grad.device for grad in gradients if not grad.is_cpu}:
                follow_codec(device)

    def _start_exchange(
        self,
        gradients: Sequence[Tensor],
        memory: Tensor | None = None,
        end: Callable[[], None] = lambda: None,
    ) -> None:
        assert self._exchange is not None
        if gradients[0].is_cpu:
            flat = None if memory is None else array_on(memory)
            self._exchange.start([*map(array_on, gradients)], flat, end)
            return
        link = None
        weights = []
        if (group := self._host_group) is not None:
            # Unlike NCCL's all-reduce, a link adds in an order that does not depend on buckets.
            link = Link(group, group.rank(), Topology.of([range(group.size())]))
            weights = [1.0] * group.size()
        overlaps = self._overlaps_within_host
        start_on_device(self._exchange, gradients, link, weights, on_end=end, overlaps=overlaps)

    def _average(self, values: Tensor) -> None:
        if self.codec is None or values.is_sparse:
            group = self.group()
            dist.all_reduce(values.div_(group.size()), group=group)
            return
        assert not isinstance(self.codec, Levels)
        (host,) = to_host([values])
        array = Form.of(host).array(host)
        self._comm.allreduce(array, "mean", codec=self.codec, label="gradients")
        if not values.is_cpu:
            upload([(values, host)])
