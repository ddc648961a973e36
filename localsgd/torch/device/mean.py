"""Averages tensors on their devices, a piece at a time.

    all-to-all of the ranks' shards -> shifted mean of this rank's -> all-gather of the means

Each rank sends as much as in a ring all-reduce, 2 (N - 1) / N of the values. The mean has the same
bits as that of ``localsgd.comm``, since torch rounds after each operation and does not fuse them.
Shards are those of the host, so an outer step finds its state where it is needed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor

from localsgd.comm.contract import Communicator
from localsgd.comm.reduction import scaled_weights
from localsgd.comm.topology import Topology
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.transfers import Pair
from localsgd.torch.versions import method_of

# A piece needs up to eight times its size: to send and receive it, and for float32 in between.
PIECE_BYTES = 24 << 20

# Returns the result for a part of this rank's shard from their mean, which is at least float32.
Step: TypeAlias = "Callable[[slice, Tensor], Tensor]"


def agreed_weights(comm: Communicator, weight: float | None, **options: Any) -> Sequence[float]:
    """The weights of all workers in a mean. Collective.

    Raises:
        NoWeight, MismatchError, ValueError: as ``allreduce`` with these options.
    """
    # Without elements, this only checks the arguments, and compares them and the label.
    comm.allreduce(np.empty(0, np.float32), "mean", weight=weight, **options)
    given = comm.collect(None if weight is None else float(weight))
    return scaled_weights([1.0 if entry is None else entry for entry in given])


def all_finite(tensors: Iterable[Tensor]) -> bool:
    """Whether tensors of one device have no NaN or infinity; one wait, and no large temporary."""
    ends = [end for it in tensors if it.numel() for end in torch.aminmax(flat_of(it, it))]
    return not ends or bool(torch.stack(ends).isfinite().all())


@dataclass
class Link:
    """The devices of workers, connected by a backend.

    Attributes:
        group: a group of torch with one rank of each worker.
        rank: the number of this worker.
        topology: which workers share a host, for the order of summation.
    """

    group: Any
    rank: int
    topology: Topology

    def average_tensors(self, pairs: Iterable[Pair], weights: Sequence[float]) -> None:
        """Replaces tensors of any dtype and layout by their means, without a wait. Collective.

        Args:
            pairs: each tensor, with one whose memory format is the same on all ranks.
        """
        by_dtype: dict[torch.dtype, list[Tensor]] = {}
        with ExitStack() as stack:
            for tensor, like in pairs:
                flat = stack.enter_context(changing(tensor, like))
                by_dtype.setdefault(flat.dtype, []).append(flat)
            for flats in by_dtype.values():
                self.average(flats, weights)

    def average(
        self,
        flats: Sequence[Tensor],
        weights: Sequence[float],
        *,
        finite: bool = False,
        step: Step | None = None,
    ) -> bool:
        """Replaces values by the mean of all workers, on the current stream. Collective.

        Args:
            flats: tensors of one dtype and shapes ``(n,)``, which count as one buffer.
            weights: from ``agreed_weights``.
            finite: whether an element keeps its value if its result is not finite.

        Returns:
            False on all ranks if that has happened. The host waits only to know this.
        """
        buffer, size = _Buffer(flats), self.topology.size
        if not buffer.count:
            return True
        shards = [self.topology.shard(buffer.count, rank) for rank in range(size)]
        most, flags = max(1, PIECE_BYTES // (size * flats[0].itemsize)), []
        for begin in range(0, max(shard.stop - shard.start for shard in shards), most):
            spans = [range(shard.start, shard.stop)[begin : begin + most] for shard in shards]
            rows = flats[0].new_zeros(size, max(map(len, spans)))
            places = [(row, *it) for row, span in enumerate(spans) for it in buffer.parts(span)]
            for row, columns, own in places:
                rows[row, columns].copy_(own)
            self._reduce(rows, weights, slice(begin, begin + len(spans[self.rank])), step)
            if finite:
                flags.append(_write_finite(rows, places))
            else:
                for row, columns, own in places:
                    own.copy_(rows[row, columns])
        return not flags or bool(torch.stack(flags).all())

    def _reduce(
        self, rows: Tensor, weights: Sequence[float], part: slice, step: Step | None
    ) -> None:
        """Replaces each row by the result that its rank computes; ours is ``part`` of our shard."""
        received = torch.empty_like(rows)
        # As bytes, since a backend may not know every dtype.
        method_of(self.group, "all_to_all_single")(_bytes(received), _bytes(rows), [], []).wait()
        mean = mean_of_hosts(received.unbind(), weights, self.topology, wide=step is not None)
        if step is not None:
            own = mean[: part.stop - part.start]
            own.copy_(step(part, own))
        gather = method_of(self.group, "all_gather_single")
        gather(_bytes(rows), _bytes(mean.to(rows.dtype))).wait()


class _Buffer:
    """Flat tensors, one after the other."""

    def __init__(self, flats: Sequence[Tensor]) -> None:
        self._flats, self._starts = flats, [0, *accumulate(map(len, flats))]
        self.count = self._starts[-1]

    def parts(self, span: range) -> Iterator[tuple[slice, Tensor]]:
        """The views with these elements, each with its place among them."""
        at = span.start
        while at < span.stop:
            index = bisect_right(self._starts, at) - 1
            view = self._flats[index][at - self._starts[index] : span.stop - self._starts[index]]
            yield slice(at - span.start, at - span.start + len(view)), view
            at += len(view)


def _write_finite(rows: Tensor, places: Iterable[tuple[int, slice, Tensor]]) -> Tensor:
    """Copies the finite elements to their tensors; returns whether all are finite."""
    is_finite = rows.isfinite()
    for row, columns, own in places:
        torch.where(is_finite[row, columns], rows[row, columns], own, out=own)
    return is_finite.all()


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


def mean_of_hosts(
    parts: Sequence[Tensor], weights: Sequence[float], topology: Topology, *, wide: bool
) -> Tensor:
    """The shifted mean in two steps: of the ranks of every host, then of the hosts.

    Args:
        parts: the values of every rank, shape ``(n,)``.
        weights: the weight of every rank.
        wide: whether the means of hosts are not rounded either, as before an outer step.

    Returns:
        The mean before it is rounded to the dtype of the parts.
    """
    means, totals = [], []
    for host in topology.hosts:
        counted = [rank for rank in host if weights[rank] > 0]
        if counted:
            of_ranks = [weights[rank] for rank in counted]
            mean = _shifted_mean([parts[rank] for rank in counted], of_ranks)
            if len(topology.hosts) == 1:
                return mean
            means.append(mean if wide else mean.to(parts[0].dtype))
            totals.append(sum(of_ranks))
    return _shifted_mean(means, totals)


def _shifted_mean(parts: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """``x - sum_i w_i (x - x_i) / W``, where x is the first part; at least in float32."""
    work = torch.promote_types(parts[0].dtype, torch.float32)
    first, shift = parts[0].to(work), torch.empty(0)
    if len(parts) == 1:
        return first
    for index in range(1, len(parts)):
        difference = first - parts[index]
        if weights[index] != 1.0:
            difference *= weights[index]
        shift = difference if index == 1 else shift.add_(difference)
    # For a number on the host, CUDA would multiply by the reciprocal, which gives other bits.
    shift /= torch.full((), sum(weights), dtype=work, device=shift.device)
    return torch.sub(first, shift, out=shift)
