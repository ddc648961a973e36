"""``LeaderPlan``: a small reduction between hosts, in which one rank of each host sends its sum.

That *leader* is the host's first rank. Its sum travels with the headers (``leader_sums.py``), so
every leader has the whole mean once the ranks have compared their calls. It copies the result to
the blocks of its host's ranks. With an update, each rank first updates its shard of the mean, and
the leaders then gather the shards.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from ..communicator import Array
from ..dtypes import as_bytes
from ..meeting import Cargo, Header, Outbox
from ..topology import piece
from ..transport import Post, Requests
from ..waiting import RESULT
from .arithmetic import Arithmetic, gather
from .leader_sums import Sums, sums_of
from .network import NetworkLayout
from .one_host import Job, scaled_weights
from .pairs import weights_on_host
from .plan import Host


class Gathering(NamedTuple):
    """Messages with updated shards that travel together, and their bytes."""

    requests: Requests
    sent: int
    received: int


class Slot(NamedTuple):
    """The views of the blocks for even or for odd collectives.

    Attributes:
        values: those of each rank of the host, and later its result.
        mean: the leader's mean, from which the ranks update their shards.
        gatherings: the leader's messages after an update.
    """

    values: Sequence[Array]
    mean: Array
    gatherings: Sequence[Gathering]


class LeaderPlan:
    """One rank's part in the reductions of a layout; the attributes are as in ``ReductionPlan``."""

    def __init__(
        self, host: Host, layout: NetworkLayout, blocks: Sequence[Sequence[Array]]
    ) -> None:
        self._host = host
        self._layout = layout
        self._count = sum(layout.sizes)
        self.route = layout.route
        self.weights: Sequence[float] = ()
        self._me = host.board.ranks.index(host.rank)
        self._is_alone = len(host.board.ranks) == 1
        self._shard = host.topology.shard(self._count, host.rank)
        self._sums = sums_of(host, layout) if self._me == 0 else None
        self.read_bytes = self.written_bytes = self._count * layout.dtype.itemsize * (self._me == 0)
        if self._is_alone:
            private = np.empty(layout.block_bytes(1), np.uint8)
            self._slots = [self._make_slot([private])] * 2
        else:
            self._slots = [self._make_slot(of_ranks) for of_ranks in blocks]
        # The values of a single rank are the sum of its host.
        self._inputs = None
        if self._sums is not None and self._is_alone and self._sums.own.dtype == layout.dtype:
            self._inputs = self._sums.own
        self._job: Job | None = None
        self._arithmetic: Arithmetic

    def _make_slot(self, blocks: Sequence[Array]) -> Slot:
        layout = self._layout
        stop = layout.block_bytes(1)
        start = stop - self._count * layout.dtype.itemsize
        values = [block[start:stop].view(layout.dtype) for block in blocks]
        mean = blocks[0][:start].view(layout.wide)
        if self._sums is None or not mean.size:
            return Slot(values, mean, [])
        gatherings = []
        for receives, sends in self._sums.gatherings():
            incoming = self._posts(values[0], receives)
            outgoing = self._posts(values[0], sends)
            requests = self._host.mail.prepare(incoming, outgoing, RESULT)
            sent = sum(data.size for data, _ in outgoing)
            received = sum(data.size for data, _ in incoming)
            gatherings.append(Gathering(requests, sent, received))
        return Slot(values, mean, gatherings)

    def _posts(self, result: Array, messages: Sequence[tuple[range, int]]) -> list[Post]:
        """For the shards of some hosts, and the host at the other end."""
        hosts = self._host.topology.hosts
        everything = slice(0, self._count)
        posts = []
        for owners, peer in messages:
            start = piece(everything, owners.start, len(hosts)).start
            stop = piece(everything, owners.stop - 1, len(hosts)).stop
            if start < stop:
                posts.append((as_bytes(result[start:stop]), hosts[peer][0]))
        return posts

    def run(self, call: Header, job: Job, arrays: Sequence[Array]) -> bool:
        """As ``ReductionPlan.run``; ``arrays`` are this rank's, of any shapes."""
        handshake = self._host.handshake
        sums = self._sums
        arithmetic = self._arithmetic if job is self._job else self._arithmetic_of(job)
        slot = self._slots[(handshake.sequence + 1) % 2]
        result = slot.values[self._me]
        gather(arrays, (result if self._inputs is None else self._inputs,))
        offer = None if sums is None else partial(self._offer, sums, call, job, arithmetic, slot)
        weights = handshake.enter(call, offer)
        self.weights = scaled_weights(weights) if weights else job.weights
        try:
            mean = None if sums is None else sums.reduced(arithmetic)
            if job.update is not None:
                mean = self._update(arithmetic, slot, mean)
            if mean is not None:
                if self._is_alone and mean.dtype == result.dtype:
                    return arithmetic.scatter(mean, arrays)
                for values in slot.values:
                    _convert(mean, values)
            if not self._is_alone:
                handshake.host_barrier()
            return arithmetic.scatter(result, arrays)
        except BaseException as error:
            handshake.fail(error)
            raise

    def _arithmetic_of(self, job: Job) -> Arithmetic:
        arithmetic = Arithmetic(job, self._layout.dtype, self._host.scratch, self._shard)
        # An update would keep the program's objects alive.
        if job.update is None:
            self._job = job
            self._arithmetic = arithmetic
        return arithmetic

    def _offer(
        self, sums: Sums, call: Header, job: Job, arithmetic: Arithmetic, slot: Slot
    ) -> Outbox | Cargo:
        if self._inputs is None:
            self._sum_host(sums.own, call, job, arithmetic, slot.values)
        return sums.offer(call, job, arithmetic)

    def _sum_host(
        self, out: Array, call: Header, job: Job, arithmetic: Arithmetic, values: Sequence[Array]
    ) -> None:
        host = self._host
        weights: Sequence[float] = [job.weights[rank] for rank in host.board.ranks]
        if call.weight is not None:
            weights = weights_on_host(host.topology, host.handshake.weights_here())
        terms = [own for own, weight in zip(values, weights, strict=True) if weight > 0]
        if not terms:
            return
        # A host's sum is rounded on every route.
        total = out if out.dtype == self._layout.wide else np.empty(out.size, self._layout.wide)
        arithmetic.combine(terms, [weight for weight in weights if weight > 0], total)
        _convert(total, out)

    def _update(self, arithmetic: Arithmetic, slot: Slot, mean: Array | None) -> Array | None:
        """Updates this rank's shard; on a leader, returns the whole result."""
        handshake = self._host.handshake
        mail = self._host.mail
        shard = self._shard
        result = slot.values[0]
        if mean is None:
            mean = slot.mean
        elif not self._is_alone:
            _convert(mean, slot.mean)
        if not self._is_alone:
            handshake.host_barrier()
        if shard.start < shard.stop:
            arithmetic.reduce([mean[shard]], [1.0], shard.start, result[shard])
        if not self._is_alone:
            handshake.host_barrier()
        for requests, sent, received in slot.gatherings:
            requests.start()
            mail.sent += sent
            mail.received += received
            mail.until(requests.done, requests.missing)
        return result if self._me == 0 else None


def _convert(source: Array, target: Array) -> None:
    if source is target:
        return
    if source.dtype == target.dtype:
        target[...] = source
        return
    # Overflow and NaN in the user's data are no reason for a warning.
    with np.errstate(all="ignore"):
        target[...] = source
