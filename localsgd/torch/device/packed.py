"""``Packed``: the buffer of a fragment that stays on its device during a compressed round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from localsgd.arrays import FlatArrays
from localsgd.comm.communicator import Communicator
from localsgd.comm.dtypes import not_finite
from localsgd.torch.device.captures import watch_captures
from localsgd.torch.device.compressed import average_on_device, can_run_on
from localsgd.torch.device.mean import all_finite
from localsgd.torch.device.side_stream import Outgoing, aside, using
from localsgd.torch.distributed import outside_modes


class Packed:
    """The ``residence`` of a fragment's buffer, until something reads that on the host.

    Attributes:
        buffer: the memory on the host, which does not have the values.
        values: the parts of the buffer that this rank has, one after the other.
    """

    def __init__(
        self,
        part: FlatArrays,
        held: Sequence[slice],
        flats: Sequence[Tensor],
        is_stale: Tensor | None,
    ) -> None:
        """Copies the parameters on the current stream, so that training may continue.

        Args:
            held, flats: the parts of the buffer that this rank has, and their values.
            is_stale: as that of ``Protection``.
        """
        watch_captures()
        self._part = part
        self.buffer = part.flat
        self._held = held
        self.values = torch.cat([*flats])
        if is_stale is not None:
            self.values[:1].masked_fill_(is_stale.to(self.values.device), torch.nan)
        with aside(self.values.device) as self._side:
            self.values.record_stream(self._side)

    def fetch(self, names: Sequence[str], *, to_change: bool) -> None:
        self._part.residence = None
        with using(self._side):
            Outgoing([self.values], [self.buffer[place] for place in self._held]).wait()

    def average(self, group: Communicator, options: Mapping[str, Any]) -> None:
        if not can_run_on(self.values.device, group, options):
            group.allreduce(self._part.flat, "mean", **options)
            return
        with using(self._side):
            try:
                average_on_device(self.values, self.buffer, group, options)
            except BaseException:
                # The kept arrays may still be on their way, and other streams can read them next.
                self._side.synchronize()
                raise

    @outside_modes()
    def not_finite(self) -> tuple[int, int]:
        with using(self._side):
            is_finite = all_finite([self.values])
        return (0, 0) if is_finite else not_finite(self._part.flat)


class Result:
    """Hands out the values of a ``Packed`` whose round has ended, as ``Incoming`` does."""

    def __init__(self, packed: Packed) -> None:
        self._rest = packed.values

    def take(self, like: Tensor) -> Tensor:
        taken = self._rest[: len(like)]
        self._rest = self._rest[len(like) :]
        return taken
