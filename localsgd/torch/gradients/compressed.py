"""``CompressedPass``: the gradients of a backward pass in 4 or 2 bits, encoded on their device."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor

from localsgd.comm import NoWeight
from localsgd.core.options.gradient_exchange import Exchange
from localsgd.torch.device import Link, agreed_weights, link_for
from localsgd.torch.gradients.on_device import follow_codec, in_memory_order, start_on_device


class CompressedPass:
    """As ``LinkedPass``; only the devices within a host need a link."""

    def __init__(
        self, exchange: Exchange, link: Link | None, device: torch.device, label: str
    ) -> None:
        self._exchange = exchange
        self._link = link
        self._device = device
        self._label = label
        # Those of this host's ranks: empty if all are 0, and None before the first block.
        self._weights: Sequence[float] | None = None

    @classmethod
    def of(cls, exchange: Exchange, params: Sequence[Tensor], label: str) -> CompressedPass | None:
        """None if the gradients must go through the host's memory. Collective within the host."""
        link = None if exchange.host is None else link_for(exchange.host, params)
        devices = {param.device for param in params}
        if len(devices) != 1 or (exchange.host is not None and link is None):
            return None
        device = devices.pop()
        # Apple's GPUs have no float64.
        return None if device.type in ("cpu", "mps") else cls(exchange, link, device, label)

    def start(self, params: Sequence[Tensor], weight: float) -> None:
        """Starts the mean of a block; a missing gradient becomes zeros. Collective."""
        if self._weights is None:
            self._weights = ()
            self._exchange.weigh(weight, self._label)
            if self._exchange.host is not None:
                with suppress(NoWeight):
                    self._weights = agreed_weights(self._exchange.host, weight)
        link = self._link if self._weights else None
        start_on_device(self._exchange, [*map(in_memory_order, params)], link, self._weights)

    def finish(self) -> None:
        """Waits for the messages, and lets the current stream wait for their means."""
        try:
            self._exchange.wait()
        finally:
            follow_codec(self._device)
