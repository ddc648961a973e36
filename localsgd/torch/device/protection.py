"""``Protection``: what rounds must leave as it is. The safeguards set it, and arenas obey it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import numpy as np
from torch import Tensor

from localsgd.comm.communicator import Array
from localsgd.torch.device.access import hand_back
from localsgd.torch.device.side_stream import Outgoing
from localsgd.torch.device.transfers import to_host, upload
from localsgd.torch.distributed import outside_modes


@dataclass
class Protection:
    """That of one training.

    Attributes:
        resting: the ids of parameters that get no results.
        pruned: the ids of those whose zeros stay.
        is_stale: a boolean on the parameters' device. While it is true, results are dropped, and
            this rank sends NaN. So the next round fails on all ranks, without any message or wait.
    """

    resting: Collection[int] = ()
    pruned: Collection[int] = ()
    is_stale: Tensor | None = None

    def mark(self, buffer: Array, wait: Callable[[], None] | None) -> Callable[[], None] | None:
        """Adds the NaN to a copy for a round; gets and returns the result of ``start_read``."""
        if self.is_stale is None:
            return wait
        if wait is None:
            if self.is_stale:
                buffer[:1] = np.nan
            return None
        flag = np.zeros(1, bool)
        waits = [Outgoing([self.is_stale[None]], [flag]).wait, wait]

        def finish() -> None:
            # Each copy frees its memory on the device when it is done.
            while waits:
                waits.pop()()
            if flag[0]:
                buffer[:1] = np.nan

        return finish

    def unless_stale(self, change: Tensor) -> Tensor:
        """The change that a round wants to add, which is set to 0 in place if it is stale."""
        if self.is_stale is not None and (not self.is_stale.is_cpu or self.is_stale):
            change.masked_fill_(self.is_stale.to(change.device), 0)
        return change


@contextmanager
def preserving(resting: Sequence[Tensor], pruned: Sequence[Tensor]) -> Iterator[None]:
    """A block after which tensors get their values or their zeros back.

    For rounds that may work in the tensors' own memory. It waits for the device if any are resting.
    """
    if not (resting or pruned):
        yield
        return
    hand_back()
    with outside_modes():
        copies = copies_on_host(resting)
        masks = [tensor == 0 for tensor in pruned]
    yield
    hand_back()
    with outside_modes():
        upload(zip((tensor.data for tensor in resting), copies, strict=True))
        for tensor, mask in zip(pruned, masks, strict=True):
            tensor.data.masked_fill_(mask, 0)


def copies_on_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """As ``to_host``, but those on the CPU are copied, too."""
    pairs = zip(tensors, to_host(tensors), strict=True)
    return [values.clone() if tensor.is_cpu else values for tensor, values in pairs]
