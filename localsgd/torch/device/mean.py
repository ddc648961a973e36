"""Averages tensors on their devices, a piece at a time.

    all-to-all of the ranks' shards -> shifted mean of this rank's -> all-gather of the means

Each rank sends as much as in a ring all-reduce, 2 (N - 1) / N of the values. If hosts have several
ranks, these first reduce their values, so that H hosts each send 2 (H - 1) / H. The mean has the
same bits as that of ``localsgd.comm``, since torch rounds after each operation and does not fuse
them. Shards are those of the host, so an outer step finds its state where it is needed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from localsgd.comm.communicator import Communicator
from localsgd.comm.reduction import pairs_of, scaled_weights, weights_on_host
from localsgd.comm.topology import Topology, atoms
from localsgd.comm.traffic import Traffic
from localsgd.torch.device.flat import changing, flat_of
from localsgd.torch.device.transfers import Pair
from localsgd.torch.distributed.versions import method_of

# A piece needs up to eight times its size: to send and receive it, and for float32 in between.
PIECE_BYTES = 24 << 20

# Returns the result for a part of this rank's shard from their mean, which is at least float32.
type Step = Callable[[slice, Tensor], Tensor]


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
        count: gets the bytes of each exchange of a mean.
    """

    group: Any
    rank: int
    topology: Topology
    count: Callable[[Traffic], None] = lambda traffic: None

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
        if 1 < len(self.topology.hosts) < size:
            return self._average_by_hosts(buffer, weights, finite, step)
        shards = [self.topology.shard(buffer.count, rank) for rank in range(size)]
        most, flags = max(1, PIECE_BYTES // (size * flats[0].itemsize)), []
        for begin in range(0, max(shard.stop - shard.start for shard in shards), most):
            spans = [range(shard.start, shard.stop)[begin : begin + most] for shard in shards]
            rows = flats[0].new_zeros(size, max(map(len, spans)))
            pairs = [
                (rows[row, columns], own)
                for row, span in enumerate(spans)
                for columns, own in buffer.parts(span)
            ]
            _copy_all((own, packed) for packed, own in pairs)
            self._reduce(rows, weights, slice(begin, begin + len(spans[self.rank])), step)
            flags += _write(pairs, finite)
        return not flags or bool(torch.stack(flags).all())

    def _average_by_hosts(
        self, buffer: _Buffer, weights: Sequence[float], finite: bool, step: Step | None
    ) -> bool:
        """``average`` by way of the holders of each atom (``topology.py``), as on the host."""
        topology, like, flags = self.topology, buffer.like, []
        home, shard = topology.host_of[self.rank], topology.shard(buffer.count, self.rank)
        wide = like.dtype if step is None else torch.promote_types(like.dtype, torch.float32)
        of_neighbors = weights_on_host(topology, [weights[rank] for rank in topology.hosts[home]])
        parts, pieces = (
            atoms(buffer.count, topology),
            -(-buffer.count * like.itemsize // PIECE_BYTES),
        )
        # Triples of an atom's number, a source and a destination.
        to_holders = [
            (number, rank, atom.holders[home])
            for number, atom in enumerate(parts)
            for rank in topology.hosts[home]
        ]
        to_owners = [(n, rank, atom.owner) for n, atom in enumerate(parts) for rank in atom.holders]
        for piece in range(pieces):
            spans = [range(buffer.count)[atom.chunk(piece, pieces)] for atom in parts]
            send = partial(self._exchange, [*map(len, spans)], like.device)
            found = send(to_holders, {n: buffer.copy(it) for n, it in enumerate(spans)}, like.dtype)
            means = {n: _mean_of_counted(it, of_neighbors) for n, it in found.items()}
            found = send(to_owners, means, wide)
            means = {n: _mean_of_hosts(it, weights, topology) for n, it in found.items()}
            for n, mean in means.items():
                part = slice(spans[n].start - shard.start, spans[n].stop - shard.start)
                means[n] = mean if step is None else step(part, mean)
            for routes in (to_owners, to_holders):
                found = send([(n, dest, source) for n, source, dest in routes], means, like.dtype)
                means = {n: values for n, (values,) in found.items()}
            places = ((n, *it) for n, span in enumerate(spans) for it in buffer.parts(span))
            flags += _write(((means[n][columns], own) for n, columns, own in places), finite)
        return not flags or bool(torch.stack(flags).all())

    def _exchange(
        self,
        lengths: Sequence[int],
        device: torch.device,
        routes: Sequence[tuple[int, int, int]],
        values: Mapping[int, Tensor],
        dtype: torch.dtype,
    ) -> dict[int, list[Tensor]]:
        """Sends ``values`` along routes; returns what has come, by number, in their order."""
        sent = sorted((dest, n) for n, source, dest in routes if source == self.rank)
        wanted = sorted((source, n) for n, source, dest in routes if dest == self.rank)
        sizes = [[0] * self.topology.size for _ in range(2)]
        for by_rank, messages in zip(sizes, (wanted, sent), strict=True):
            for rank, n in messages:
                by_rank[rank] += lengths[n] * dtype.itemsize
        nothing = torch.empty(0, dtype=dtype, device=device)
        outgoing = torch.cat([nothing, *(values[n].to(dtype) for _, n in sent)])
        incoming = nothing.new_empty(sum(sizes[0]) // dtype.itemsize)
        method_of(self.group, "all_to_all_single")(
            _bytes(incoming), _bytes(outgoing), *sizes
        ).wait()
        self._count_bytes(*sizes)
        arrived = dict(
            zip(wanted, torch.split(incoming, [lengths[n] for _, n in wanted]), strict=True)
        )
        found: dict[int, list[Tensor]] = {}
        for n, source, dest in routes:
            if dest == self.rank:
                found.setdefault(n, []).append(arrived[source, n])
        return found

    def copy_from_first(self, tensors: Sequence[Tensor], *, gives: bool) -> None:
        """Gives all workers the values of one, without a wait. Collective.

        That is the first of those that ``give`` with the most finite tensors.
        """
        size, largest = self.topology.size, dist.AllreduceOptions()
        largest.reduceOp = dist.ReduceOp(dist.ReduceOp.MAX)
        merit = torch.stack([it.isfinite().all() for it in tensors]).sum().view(1)
        vote = (merit + gives * (len(tensors) + 1)) * size + (size - 1 - self.rank)
        self.group.allreduce([best := vote.clone()], largest).wait()
        parts = [_bytes(tensor.contiguous()) for tensor in tensors]
        # Only the device knows the root, so all others send zeros.
        message = torch.cat(parts).mul_(vote == best)
        self.group.allreduce([message], largest).wait()
        for tensor, part in zip(tensors, torch.split(message, [*map(len, parts)]), strict=True):
            tensor.copy_(part.clone().view(tensor.dtype).view(tensor.shape))

    def _reduce(
        self, rows: Tensor, weights: Sequence[float], part: slice, step: Step | None
    ) -> None:
        """Replaces each row by the result that its rank computes; ours is ``part`` of our shard."""
        received = torch.empty_like(rows)
        # As bytes, since a backend may not know every dtype.
        method_of(self.group, "all_to_all_single")(_bytes(received), _bytes(rows), [], []).wait()
        if len(self.topology.hosts) == 1:
            mean = _mean_of_counted(received.unbind(), weights)
        else:
            mean = _mean_of_hosts(received.unbind(), weights, self.topology)
        if step is not None:
            own = mean[: part.stop - part.start]
            own.copy_(step(part, own))
        gather = method_of(self.group, "all_gather_single")
        gather(_bytes(rows), _bytes(mean.to(rows.dtype))).wait()
        both_ways = [2 * rows.nbytes // len(rows)] * len(rows)
        self._count_bytes(both_ways, both_ways)

    def _count_bytes(self, received: Sequence[int], sent: Sequence[int]) -> None:
        """Both have a number for each rank."""
        near = self.topology.neighbours(self.rank)
        self.count(
            Traffic(
                host_read=sum(received[rank] for rank in near if rank != self.rank),
                sent=sum(sent) - sum(sent[rank] for rank in near),
                received=sum(received) - sum(received[rank] for rank in near),
            )
        )


class _Buffer:
    """Flat tensors, one after the other."""

    def __init__(self, flats: Sequence[Tensor]) -> None:
        self._flats, self._starts = flats, [0, *accumulate(map(len, flats))]
        self.count, self.like = self._starts[-1], flats[0]

    def copy(self, span: range) -> Tensor:
        return torch.cat([self.like[:0], *(view for _, view in self.parts(span))])

    def parts(self, span: range) -> Iterator[tuple[slice, Tensor]]:
        """The views with these elements, each with its place among them."""
        at = span.start
        while at < span.stop:
            index = bisect_right(self._starts, at) - 1
            view = self._flats[index][at - self._starts[index] : span.stop - self._starts[index]]
            yield slice(at - span.start, at - span.start + len(view)), view
            at += len(view)


def _write(pairs: Iterable[Pair], finite: bool) -> list[Tensor]:
    """Copies results to their tensors; with ``finite`` only such elements, and says if all were."""
    if not finite:
        _copy_all(pairs)
        return []
    flags = []
    for result, own in pairs:
        torch.where(is_finite := result.isfinite(), result, own, out=own)
        flags.append(is_finite.all())
    return flags


def _copy_all(pairs: Iterable[Pair]) -> None:
    """Copies the first tensor of each pair to the second; a GPU takes many in one kernel."""
    if listed := [*pairs]:
        sources, targets = zip(*listed, strict=True)
        torch._foreach_copy_(targets, sources)


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


def _mean_of_hosts(means: Sequence[Tensor], weights: Sequence[float], topology: Topology) -> Tensor:
    """The mean of the hosts' means, for the weights of all ranks."""
    totals = [sum(weights[rank] for rank in host) for host in topology.hosts]
    pairs = pairs_of(topology, weights)
    if not pairs:
        return _mean_of_counted(means, totals)
    values = [mean for mean, total in zip(means, totals, strict=True) if total > 0]
    for left, right, pair_weights, _ in pairs:
        values[left] = shifted_mean([values[left], values[right]], pair_weights)
    return values[0]


def _mean_of_counted(parts: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """The shifted mean of the parts with a weight; the first part if there is none."""
    counted = [index for index, weight in enumerate(weights) if weight > 0] or [0]
    return shifted_mean([parts[it] for it in counted], [weights[it] for it in counted])


def shifted_mean(parts: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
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
