"""``HostPass``: the means of the gradients of one backward pass, in the host's memory."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from localsgd.comm import Codec
from localsgd.comm.codecs.levels import Levels
from localsgd.comm.communicator import Communicator, Request
from localsgd.core.options.gradient_exchange import Exchange, codec_among
from localsgd.torch.gradients.blocks import Block


class HostPass:
    """Averages blocks in the same order on all ranks. All its methods are collective."""

    def __init__(
        self, comm: Communicator, codec: Codec | Levels | None, weight: float, label: str
    ) -> None:
        self._comm = comm
        self._weight = weight
        self._label = label
        self._requests: list[Request] = []
        self._codec: Codec | None = None
        self._exchange: Exchange | None = None
        if isinstance(codec := codec_among(comm, codec), Levels):
            self._exchange = Exchange(comm, codec)
            self._exchange.weigh(weight, label)
        else:
            self._codec = codec

    def start(self, block: Block) -> None:
        """Averages a block in the background."""
        if self._exchange is None:
            self._requests.append(self._comm.start(partial(self._reduce, block)))
        else:
            self._exchange.start(block.arrays, block.memory)

    def finish(self, remaining: Sequence[Block]) -> None:
        """Averages the blocks that were not started, and waits for all."""
        if self._exchange is not None:
            for block in remaining:
                self.start(block)
            self._exchange.wait()
            return
        for request in self._requests:
            request.wait()
        for block in remaining:
            self._reduce(block, self._comm)

    def _reduce(self, block: Block, comm: Communicator) -> None:
        comm.allreduce(
            block.memory, "mean", weight=self._weight, codec=self._codec, label=self._label
        )
