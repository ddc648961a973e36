"""``ShortPlan``: an uncompressed reduction between hosts whose sums fit one message.

A rank sends one message to each other host, and with the pattern OWNERS (``network.py``) a second
one with its result. Most of the time would go to Python, so the plan has its own memory for all
messages, and keeps the views of it. The buffer is read before the ranks compare their calls, and
written once the whole result is there. If the headers travel in pairs, the sums follow them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from ..communicator import Array
from ..dtypes import as_bytes
from ..meeting import DirectExchange, Header, Outbox
from ..transport import Requests
from ..waiting import MEAN, RESULT
from .arithmetic import Arithmetic, gather
from .network import NetworkLayout, Pattern
from .one_host import Job, scaled_weights
from .pairs import pairs_of
from .plan import Host


class Slot(NamedTuple):
    """The views of the blocks for even or for odd collectives.

    Attributes:
        inputs: where this rank's values go.
        blocks: those of the host's ranks; none if every rank is alone on its host.
        result: the whole result.
        reductions: for each part that this rank reduces, its start, the hosts' sums and its result.
        results: the messages with results; None unless the pattern is OWNERS.
    """

    inputs: Sequence[Array]
    blocks: Sequence[Array]
    result: Array
    reductions: Sequence[tuple[int, Sequence[Array], Array]]
    results: Requests | None


class ShortPlan:
    """One rank's part in the reductions of a layout; the attributes are as in ``ReductionPlan``."""

    def __init__(
        self, host: Host, layout: NetworkLayout, blocks: Sequence[Sequence[Array]]
    ) -> None:
        topology = host.topology
        count = sum(layout.sizes)
        self._host = host
        self._layout = layout
        self.route = layout.route
        self.weights: Sequence[float] = ()
        self._home = topology.host_of[host.rank]
        self._me = host.board.ranks.index(host.rank)
        self._shard = topology.shard(count, host.rank)
        self._host_sizes = [float(len(ranks)) for ranks in topology.hosts]
        self._pairs = pairs_of(topology, [1.0] * topology.size)
        is_whole = layout.pattern is Pattern.WHOLE
        # The parts of the buffer for which this rank has the sums of its host.
        self._parts = [slice(0, count)] if is_whole else topology.held(count, host.rank)
        self._lengths = [part.stop - part.start for part in self._parts]
        self.read_bytes = sum(self._lengths) * layout.dtype.itemsize
        self.written_bytes = 0 if is_whole else self.read_bytes
        self._shares_result = not is_whole and topology.most_neighbours > 1
        self._sum_dtype = layout.wide if topology.most_neighbours > 1 else layout.dtype
        exchange = host.handshake.exchange
        self._outbox: Outbox | None = None
        self._sum_requests: Requests | None = None
        # With the pattern OWNERS, hosts are equal, and a rank's peers have its place.
        self._peers = [
            ranks[self._me % len(ranks)] for ranks in topology.hosts if host.rank not in ranks
        ]
        if isinstance(exchange, DirectExchange):
            self._outbox, self._sums = self._make_outbox(exchange)
            self._inboxes = [
                exchange.inbox(other) for other in range(len(topology.hosts)) if other != self._home
            ]
        else:
            self._sums = [np.empty(length, self._sum_dtype) for length in self._lengths]
            self._inboxes = [np.empty(self._sums[self._home].nbytes, np.uint8) for _ in self._peers]
            self._sum_requests = self._prepare(self._inboxes, self._of_others(self._sums), MEAN)
        result = np.empty(0 if self._shares_result else count, layout.dtype)
        self._slots = [self._make_slot(of_ranks, result) for of_ranks in blocks]
        others = len(topology.hosts) - 1
        own = self._lengths[self._home] if layout.pattern is Pattern.OWNERS else sum(self._lengths)
        # The bytes of each host's sums for this rank, and of the results that it sends and gets.
        self._sum_bytes = own * self._sum_dtype.itemsize
        self._others = others
        self._result_bytes_sent = others * own * layout.dtype.itemsize
        self._result_bytes_received = self.read_bytes - own * layout.dtype.itemsize
        self._job: Job | None = None
        self._arithmetic: Arithmetic

    def _of_others(self, parts: Sequence[Array]) -> list[Array]:
        """The bytes of all parts but that of this host."""
        return [as_bytes(part) for owner, part in enumerate(parts) if owner != self._home]

    def _prepare(self, incoming: Sequence[Array], outgoing: Sequence[Array], tag: int) -> Requests:
        """One message from and to each peer, unless it is empty."""
        receives = [post for post in zip(incoming, self._peers, strict=True) if post[0].size]
        sends = [post for post in zip(outgoing, self._peers, strict=True) if post[0].size]
        return self._host.mail.prepare(receives, sends, tag)

    def _make_outbox(self, exchange: DirectExchange) -> tuple[Outbox, list[Array]]:
        """The messages with this host's sums, and the sum of each part."""
        dtype = self._sum_dtype
        if self._layout.pattern is not Pattern.OWNERS:
            outbox = exchange.outbox([sum(self._lengths) * dtype.itemsize])
            return outbox, self._split(outbox.data[0])
        lengths = [length * dtype.itemsize for length in self._lengths]
        own = np.empty(lengths.pop(self._home), np.uint8)
        outbox = exchange.outbox(lengths)
        sums = [*outbox.data[: self._home], own, *outbox.data[self._home :]]
        return outbox, [data.view(dtype) for data in sums]

    def _split(self, data: Array) -> list[Array]:
        """The sums in a message that has all parts."""
        ends = pairwise(accumulate(self._lengths, initial=0))
        values = data[: sum(self._lengths) * self._sum_dtype.itemsize].view(self._sum_dtype)
        return [values[start:stop] for start, stop in ends]

    def _terms(self) -> dict[int, Sequence[Array]]:
        """The sums of all hosts, for each part that this rank reduces."""
        if self._layout.pattern is Pattern.OWNERS:
            own = self._sums[self._home]
            sums = [inbox[: own.nbytes].view(own.dtype) for inbox in self._inboxes]
            sums.insert(self._home, own)
            return {self._home: sums}
        of_hosts = [self._split(inbox) for inbox in self._inboxes]
        of_hosts.insert(self._home, self._sums)
        return dict(enumerate(zip(*of_hosts, strict=True)))

    def _make_slot(self, blocks: Sequence[Array], result: Array) -> Slot:
        layout = self._layout
        inputs = self._sums
        if self._host.topology.most_neighbours == 1:
            blocks = []
        else:
            nbytes = layout.block_length * layout.dtype.itemsize
            blocks = [block[:nbytes].view(layout.dtype) for block in blocks]
            inputs = [blocks[self._me]]
        if self._shares_result:
            result = blocks[self._me]
        reductions = [
            (self._parts[index].start, terms, result[self._parts[index]])
            for index, terms in self._terms().items()
        ]
        results = None
        if layout.pattern is Pattern.OWNERS:
            parts = [result[part] for part in self._parts]
            own = [as_bytes(parts[self._home])] * len(self._peers)
            results = self._prepare(self._of_others(parts), own, RESULT)
        return Slot(inputs, blocks, result, reductions, results)

    def run(self, call: Header, job: Job, arrays: Sequence[Array]) -> bool:
        """As ``ReductionPlan.run``; ``arrays`` are this rank's, of any shapes."""
        handshake = self._host.handshake
        mail = self._host.mail
        arithmetic = self._arithmetic if job is self._job else self._arithmetic_of(job)
        slot = self._slots[(handshake.sequence + 1) % 2]
        gather(arrays, slot.inputs)
        offers = self._outbox is not None and call.weight != 0
        offer = partial(self._offer, arithmetic, slot.blocks) if offers else None
        weights = handshake.enter(call, offer)
        self.weights = scaled_weights(weights) if weights else job.weights
        try:
            if (sums := self._sum_requests) is None:
                # Hosts without a weight send no sums.
                senders = self._others - weights.count(0) + (call.weight == 0)
                mail.received += senders * self._sum_bytes
            else:
                self._sum_host(arithmetic, slot.blocks)
                sums.start()
                mail.sent += sum(self._lengths) * self._sum_dtype.itemsize - self._sum_bytes
                mail.received += self._others * self._sum_bytes
                mail.until(sums.done, sums.missing)
            if weights:
                # Every rank is alone on its host.
                self._reduce_weighted(arithmetic, slot)
            else:
                for start, terms, result in slot.reductions:
                    arithmetic.reduce_hosts(terms, self._host_sizes, self._pairs, start, result)
            if (results := slot.results) is not None:
                results.start()
                mail.sent += self._result_bytes_sent
                mail.received += self._result_bytes_received
                mail.until(results.done, results.missing)
            if self._shares_result:
                self._share_result(slot)
            return arithmetic.scatter(slot.result, arrays)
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

    def _offer(self, arithmetic: Arithmetic, blocks: Sequence[Array]) -> Outbox:
        assert self._outbox is not None
        self._sum_host(arithmetic, blocks)
        return self._outbox

    def _sum_host(self, arithmetic: Arithmetic, blocks: Sequence[Array]) -> None:
        if blocks:
            weights = [1.0] * len(blocks)
            for part, out in zip(self._parts, self._sums, strict=True):
                arithmetic.combine([block[part] for block in blocks], weights, out)

    def _reduce_weighted(self, arithmetic: Arithmetic, slot: Slot) -> None:
        hosts = [host for host, weight in enumerate(self.weights) if weight > 0]
        weights = [self.weights[host] for host in hosts]
        pairs = pairs_of(self._host.topology, self.weights)
        for start, terms, result in slot.reductions:
            arithmetic.reduce_hosts([terms[host] for host in hosts], weights, pairs, start, result)

    def _share_result(self, slot: Slot) -> None:
        """Copies the parts that this rank holds to the blocks of the others, and gets theirs."""
        held = [slot.result[part] for part in self._parts]
        for block in slot.blocks:
            if block is not slot.result:
                gather(held, [block[part] for part in self._parts])
        self._host.handshake.host_barrier()
