"""Averages gradients between devices on the side stream, while the backward pass continues."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.futures import Future

from localsgd.comm import Communicator, NoWeight
from localsgd.torch.device.connections import link_for
from localsgd.torch.device.mean import Link, agreed_weights
from localsgd.torch.device.side_stream import aside


class LinkedPass:
    """The means of the gradients of one backward pass, block by block."""

    def __init__(self, comm: Communicator, link: Link, label: str) -> None:
        self._comm, self._link, self._label = comm, link, label
        # Empty if all weights are 0; None before the first block.
        self._weights: Sequence[float] | None = None
        self._event: torch.Event | None = None

    def start(self, params: Sequence[Tensor], weight: float) -> None:
        """Starts the mean of a block; a missing gradient becomes zeros. Collective."""
        if self._weights is None:
            try:
                self._weights = agreed_weights(self._comm, weight, label=self._label)
            except NoWeight:
                self._weights = ()
        if not self._weights:
            return
        pairs = []
        for param in params:
            if param.grad is None:
                param.grad = torch.zeros_like(param)
            pairs.append((param.grad, param))
        with aside(params[0].device) as stream:
            self._link.average_tensors(pairs, self._weights)
            self._event = stream.record_event()
        for gradient, _ in pairs:
            gradient.record_stream(stream)

    def finish(self) -> None:
        """Lets the current stream wait for all blocks.

        Raises:
            NoWeight: if all workers have weight 0; no gradient has changed then.
        """
        if self._event is None:
            raise NoWeight(f"the weights of the {self._label} must not all be 0")
        with torch.accelerator.device_index(self._event.device.index):
            torch.accelerator.current_stream().wait_event(self._event)
            self._event = None


def mean_of_bucket(comm: Communicator, bucket: Tensor) -> Future[Tensor] | None:
    """Averages a bucket of DDP between devices; None if there is no link. Collective."""
    link = link_for(comm, [bucket])
    if link is None:
        return None
    weights = agreed_weights(comm, None, label=f"{bucket.numel()} gradients")
    future: Future[Tensor] = Future(devices=[bucket.device])
    with aside(bucket.device):
        link.average_tensors([(bucket, bucket)], weights)
        # Whatever waits for the future waits for the stream that is current here.
        future.set_result(bucket)
    return future
