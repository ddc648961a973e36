"""``Deferral``: keeps the results of rounds from the weights until the program expects a change."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from localsgd.torch.device import all_finite, to_host, upload
from localsgd.torch.device.protection import copies_on_host
from localsgd.torch.distributed import outside_modes


class Deferral:
    """Works with copies on the host, and waits for the device, so it is for rare steps.

    Attributes:
        has_written: whether the last block has kept its changes, since the weights had NaN.
    """

    def __init__(self) -> None:
        # Each changed tensor, with the values that it has shown since, and those that it is to get.
        self._pending: list[tuple[Tensor, Tensor, Tensor]] = []
        self.has_written = False

    @property
    def is_pending(self) -> bool:
        return bool(self._pending)

    @contextmanager
    def deferring(self, tensors: Sequence[Tensor]) -> Iterator[None]:
        """A block that sees the pending changes, and adds its own to them."""
        with outside_modes():
            # With NaN the program would skip all further steps, and never get a finite model.
            self.has_written = not all_finite(tensors)
            shown = [] if self.has_written else copies_on_host(tensors)
        self.apply()
        yield
        with outside_modes():
            for tensor, before in zip(tensors, shown, strict=False):
                (after,) = copies_on_host([tensor])
                if not torch.equal(before, after):
                    self._pending.append((tensor, before, after))
                    upload([(tensor.data, before)])

    @outside_modes()
    def apply(self) -> None:
        """Adds the pending changes to what the tensors have now."""
        for tensor, before, after in self._pending:
            (current,) = to_host([tensor])
            upload([(tensor.data, after + (current - before))])
        self.drop()

    def drop(self) -> None:
        self._pending = []
