"""Averages gradients in the two cases that torch has nothing for: in 8 bits, and after a pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from localsgd.comm import Codec, Communicator
from localsgd.comm.contract import Request
from localsgd.torch.arrays import Form
from localsgd.torch.comm import outside_modes
from localsgd.torch.device import to_host, upload
from localsgd.torch.training.copies import buckets_of


class Route:
    """The ranks that average gradients, and the codec between hosts; None is exact."""

    def __init__(
        self, group: Callable[[], dist.ProcessGroup], comm: Communicator, codec: Codec | None = None
    ) -> None:
        """``group`` is called only between passes; ``comm`` has the same ranks, for a codec."""
        self.group, self._comm, self.codec = group, comm, codec
        self._requests: list[Request] = []
        self._postponed: list[Callable[[Communicator], None]] = []

    @outside_modes()
    def average(self, gradients: Sequence[Tensor]) -> None:
        """Sets gradients to their mean, in place. Collective."""
        for gradient in gradients:
            if gradient.is_sparse:
                self._average(gradient)
        for bucket in buckets_of([it for it in gradients if not it.is_sparse and it.numel()]):
            flat = torch.cat([it.reshape(-1) for it in bucket])
            self._average(flat)
            means = torch.split(flat, [it.numel() for it in bucket])
            for it, mean in zip(bucket, means, strict=True):
                it.copy_(mean.view(it.shape))

    def start(self, bucket: Any) -> Future[Tensor]:
        """DDP's communication hook; call ``finish`` after the pass."""
        buffer = bucket.buffer()
        future: Future[Tensor] = Future(devices=[] if buffer.is_cpu else [buffer.device])

        def average(comm: Communicator) -> None:
            try:
                self._average(buffer)
            finally:
                future.set_result(buffer)

        if buffer.is_cpu and not buffer.is_sparse:
            self._requests.append(self._comm.start(average))
        else:
            # A copy to the host waits for the device, so it must not interrupt the pass.
            self._postponed.append(average)
        while bucket.is_last() and self._postponed:
            self._postponed.pop(0)(self._comm)
        return future

    def finish(self) -> None:
        """Raises the errors of the hook."""
        while self._requests:
            self._requests.pop(0).wait()

    def _average(self, values: Tensor) -> None:
        if self.codec is None or values.is_sparse:
            group = self.group()
            dist.all_reduce(values.div_(group.size()), group=group)
            return
        (host,) = to_host([values])
        self._comm.allreduce(Form.of(host).array(host), "mean", codec=self.codec, label="gradients")
        if not values.is_cpu:
            upload([(values, host)])
