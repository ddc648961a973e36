"""Averages parameters on their devices, if a group of torch.distributed connects these.

    all-to-all of a buffer's parts -> shifted mean of this rank's -> all-gather of the means

Each rank sends as much as in a ring all-reduce, 2 (N - 1) / N of the buffer. The mean has the same
bits as that of ``localsgd.comm``, since torch rounds after each operation and does not fuse them.
If it is not finite, it is computed again on the host, which reports the error.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from localsgd.comm.contract import Communicator
from localsgd.comm.reduction import scaled_weights
from localsgd.comm.topology import Topology
from localsgd.torch.comm import device_group
from localsgd.torch.device.access import hand_back
from localsgd.torch.device.arena import TensorArena
from localsgd.torch.device.flat import changing, flat_of

# The number of elements to average at a time; they need the same amount of memory again.
_PIECE = 1 << 26


def mean_in_place(
    flat: Tensor,
    weights: Sequence[float],
    topology: Topology,
    group: dist.ProcessGroup,
    *,
    piece_length: int = _PIECE,
) -> bool:
    """Replaces a buffer by the mean of all ranks' buffers. Collective.

    Args:
        flat: shape ``(n,)``, with ``n`` above 0 and a multiple of the number of ranks, on a device
            that the group connects; changed in place.
        weights: those of all ranks from ``scaled_weights``, at least one of them above 0.
        topology: which ranks share a host, for the order of summation.
        piece_length: the approximate number of elements to send at a time.

    Returns:
        Whether the mean is finite; the same on all ranks.
    """
    size, extremes = topology.size, list[Tensor]()
    for piece in torch.split(flat, max(1, piece_length // size) * size):
        received = torch.empty_like(piece)
        group.alltoall_base(received, piece, [], []).wait()
        mean = mean_of_hosts(received.view(size, -1).unbind(), weights, topology)
        group._allgather_base(piece, mean).wait()
        # The result is NaN if any element is. All ranks have the same bits, so they get the same
        # result.
        extremes += torch.aminmax(piece)
    return bool(torch.stack(extremes).isfinite().all())


def mean_of_hosts(parts: Sequence[Tensor], weights: Sequence[float], topology: Topology) -> Tensor:
    """The shifted mean in two steps: of the ranks of every host, then of the hosts.

    Args:
        parts: the values of every rank, shape ``(n,)``.
        weights: the weight of every rank.
    """
    means, totals = [], []
    for host in topology.hosts:
        counted = [rank for rank in host if weights[rank] > 0]
        if counted:
            of_ranks = [weights[rank] for rank in counted]
            means.append(_shifted_mean([parts[rank] for rank in counted], of_ranks))
            totals.append(sum(of_ranks))
    return _shifted_mean(means, totals)


def _shifted_mean(parts: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """``x - sum_i w_i (x - x_i) / W``, where x is the first part; rounded once to its dtype."""
    if len(parts) == 1:
        return parts[0]
    work = torch.promote_types(parts[0].dtype, torch.float32)
    first, shift = parts[0].to(work), torch.empty(0)
    for index in range(1, len(parts)):
        difference = first - parts[index]
        if weights[index] != 1.0:
            difference *= weights[index]
        shift = difference if index == 1 else shift.add_(difference)
    # For a number on the host, CUDA would multiply by the reciprocal, which gives other bits.
    shift /= torch.full((), sum(weights), dtype=work, device=shift.device)
    return (first - shift).to(parts[0].dtype)


class DeviceMeanArena(TensorArena):
    """Parameters on one device, whose plain means are computed there."""

    def average(self, group: Communicator, *, weight: float | None = None, **options: Any) -> None:
        """Averages on the device if only a mean is needed and it is finite, else on the host.

        ``options`` are as in ``Communicator.allreduce``.
        """
        if not any(options.get(name) for name in ("codec", "update", "mix")):
            # Without elements, this only checks the arguments, and compares them and the label
            # between ranks.
            group.allreduce(np.empty(0, self.dtype), "mean", weight=weight, **options)
            given = group.collect(None if weight is None else float(weight))
            weights = scaled_weights([1.0 if entry is None else entry for entry in given])
            if self._averaged_in_place(group, weights):
                return
        group.allreduce(self.flat, "mean", weight=weight, **options)

    def _averaged_in_place(self, group: Communicator, weights: Sequence[float]) -> bool:
        """Tries to replace the parameters by their mean; else they do not change. Collective."""
        slots = [self._slots[name] for name in self.names if self._slots[name].host.numel()]
        if not slots:
            return True
        hand_back()
        parts = [flat_of(slot.memory, slot.host) for slot in slots]
        flat = torch.cat([*parts, parts[0].new_zeros(-self.layout.count % group.size)])
        way = device_group(group, flat.device.type)
        if not mean_in_place(flat, weights, group.topology, way):
            return False
        for slot in slots:
            with changing(slot.memory, slot.host) as own:
                own.copy_(flat[: len(own)])
            flat = flat[len(own) :]
        return True
