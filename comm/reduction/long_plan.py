"""``LongPlan``: an uncompressed reduction between hosts in chunks, in one pass over memory.

The chunks follow each other as ``pipeline.py`` describes. A rank that is alone on its host sends
from the program's arrays, and writes the results there. The private buffers of several ranks pass
through the staging blocks, in windows (``windows.py``).

Ranks may divide a buffer into different arrays, so chunks are cut evenly, and a message that spans
several arrays is a copy. Two ranks that swap their values cut them along their arrays instead. They
compare these cuts with their headers, and return to even ones if they differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, batched

import numpy as np

from ..communicator import Array
from ..meeting import DirectExchange, Header, Outbox, Sent, digest
from ..transport import Post
from ..waiting import MEAN, RESULT
from .arithmetic import Arithmetic, gather
from .chunks import Chunk, Part, Transit, cut_along_arrays
from .host_values import HostValues, OwnValues, SharedValues, Weighing
from .network import NetworkLayout, Pattern
from .one_host import Job, division, scaled_weights
from .pairs import pairs_of, weights_on_host
from .pipeline import UNDER_WAY_BYTES, Pipeline, Steps, gives_the_same
from .plan import Host, Route
from .windows import Window, plan_windows

# Shorter chunks spend more time in Python, and longer ones leave the cache before their mean.
_SWAPPED_CHUNK_BYTES = 1 << 20


class LongPlan:
    """One rank's part in the reductions of a layout.

    Attributes:
        route, weights, read_bytes, written_bytes: as in ``ReductionPlan``.
        chunks: all, in the order in which they travel.
        windows: those of the staging blocks; one without pieces if this rank needs no block.
        most_under_way: the most chunks in transit.
        part_bytes, chunk_bytes: the most memory for a part, and for the messages of a chunk.
        message_bytes: the length to which a part is cut.
        home, place: the number of this rank's host, and its place there.
    """

    def __init__(
        self, host: Host, layout: NetworkLayout, blocks: Sequence[Sequence[Array]]
    ) -> None:
        topology = host.topology
        count = sum(layout.sizes)
        atoms, held, longest, held_count = division(count, topology, host.rank)
        self.host = host
        self.layout = layout
        self.route = layout.route
        self.weights: Sequence[float] = ()
        self.read_bytes = self.written_bytes = held_count * layout.dtype.itemsize
        self.shard = topology.shard(count, host.rank)
        self.home = topology.host_of[host.rank]
        self.place = host.board.ranks.index(host.rank)
        # The values of a single rank lose nothing in their own dtype.
        self.sum_dtypes = [
            layout.wide if len(ranks) > 1 else layout.dtype for ranks in topology.hosts
        ]
        self._is_alone = len(host.board.ranks) == 1
        self._starts = list(accumulate(layout.sizes, initial=0))
        self._last_weighing: tuple[Sequence[float], Weighing] | None = None
        nbytes = layout.block_length * layout.dtype.itemsize
        self._blocks = [[block[:nbytes].view(layout.dtype) for block in each] for each in blocks]
        self.chunks = [Chunk([], []) for _ in range(-(-longest // layout.chunk_length))]
        messages = 0
        for number, atom in held:
            is_owned = layout.pattern is Pattern.SWAP or atom.owner == host.rank
            # The result, this host's sum, and for an owned part those of the other hosts.
            messages += layout.pattern is Pattern.OWNERS
            messages += not self._is_alone
            messages += is_owned * (len(topology.hosts) - 1)
            for index, chunk in enumerate(self.chunks):
                place = atom.chunk(index, len(self.chunks))
                part = Part(number, place.start, place.stop - place.start, atom.holders, atom.owner)
                if part.length:
                    (chunk.owned if is_owned else chunk.lent).append(part)
        for chunk in self.chunks:
            # Otherwise all hosts would send to the same one at a time.
            chunk.lent.sort(key=lambda part: topology.host_of[part.owner] < self.home)
        self.part_bytes = min(layout.chunk_length, longest) * layout.wide.itemsize
        mail = host.mail
        # Longer messages would take a further round trip.
        self.message_bytes = mail.message_bytes if mail.delays_long_messages else self.part_bytes
        self.chunk_bytes = messages * self.part_bytes
        self.windows: Sequence[Window] = [Window(range(len(self.chunks)), [0] * len(atoms), [])]
        if layout.route is Route.STAGED and atoms and not self._is_alone:
            space = layout.block_length // len(atoms)
            per_window = len(self.chunks) if space >= longest else space // layout.chunk_length
            self.windows = plan_windows(
                layout.sizes, atoms, chunks=len(self.chunks), per_window=per_window, space=space
            )
        self._even = self.chunks, self.windows
        # The message with the headers has a digest of the cuts, or 0 for even ones.
        self._cuts: Outbox | None = None
        if layout.pattern is Pattern.SWAP and topology.size == 2:
            self._cuts = self._cut_along_arrays()
        self.most_under_way = max(2, UNDER_WAY_BYTES // max(1, self.chunk_bytes))

    def _cut_along_arrays(self) -> Outbox:
        """Replaces the even chunks; returns the message that says so."""
        exchange = self.host.handshake.exchange
        assert isinstance(exchange, DirectExchange)
        layout = self.layout
        longest = self.part_bytes // layout.dtype.itemsize
        cuts = cut_along_arrays(layout.sizes, layout.dtype.itemsize, longest)
        parts = [Part(0, cut.start, cut.stop - cut.start, (0, 1), self.host.rank) for cut in cuts]
        count = max(2, _SWAPPED_CHUNK_BYTES // self.part_bytes)
        self.chunks = [Chunk(list(batch), []) for batch in batched(parts, count, strict=False)]
        self.chunk_bytes = count * self.part_bytes
        self.windows = [Window(range(len(self.chunks)), [0], [])]
        return exchange.describe(np.array([digest(cuts)], np.int64))

    def _have_same_cuts(self) -> bool:
        """Whether the ranks of the collective that has just begun have the same chunks."""
        if self._cuts is None:
            return True
        first, second = self.host.handshake.exchange.descriptions()
        nbytes = self._cuts.data[0].size
        return first[:nbytes].tobytes() == second[:nbytes].tobytes()

    def _cut_evenly(self) -> None:
        """For this run and all later ones."""
        assert self._cuts is not None
        self._cuts.data[0].fill(0)
        self.chunks, self.windows = self._even

    def run(self, call: Header, job: Job, arrays: Sequence[Array]) -> bool:
        """As ``ReductionPlan.run``; the arrays may have any shapes."""
        board = self.host.board
        handshake = self.host.handshake
        has_neighbours = self.host.topology.most_neighbours > 1
        arrays = [np.asarray(array).reshape(-1) for array in arrays]
        arithmetic = Arithmetic(job, self.layout.dtype, self.host.scratch, self.shard)
        values = self._values_of(arrays, arithmetic)
        values.stage(self.windows[0])
        work = ExactPass(self, job, values, arithmetic)
        cuts = self._cuts
        offer = None if cuts is None else lambda: cuts
        weights = handshake.enter(call, offer, send_early=partial(work.send_early, call))
        self.weights = scaled_weights(weights) if weights else job.weights
        try:
            if not self._have_same_cuts():
                work.discard_early()
                self._cut_evenly()
                work = ExactPass(self, job, values, arithmetic)
            if weights:
                work.weighing = self.weigh(self.weights)
            for index, window in enumerate(self.windows):
                if index:
                    values.stage(window)
                    handshake.host_barrier()
                work.run(window.chunks)
                if has_neighbours:
                    board.show_found(not work.is_finite)
                    handshake.host_barrier()
                values.fetch(window)
        except BaseException as error:
            handshake.fail(error)
            raise
        # Each host writes the whole result, so its ranks know this without asking other hosts.
        return work.is_finite and not (job.finite and has_neighbours and board.any_found())

    def _values_of(self, arrays: Sequence[Array], arithmetic: Arithmetic) -> HostValues:
        if self._is_alone:
            return OwnValues(arrays, self._starts, arithmetic)
        parity = (self.host.handshake.sequence + 1) % 2
        buffers = arrays if self.route is Route.SHARED else self._blocks[parity]
        return SharedValues(arrays, buffers, self.place, self.sum_dtypes[self.home], arithmetic)

    def weigh(self, weights: Sequence[float]) -> Weighing:
        # A job has a tuple, and the ranks' headers give a list.
        weights = tuple(weights)
        if self._last_weighing is not None and self._last_weighing[0] == weights:
            return self._last_weighing[1]
        topology = self.host.topology
        hosts = topology.hosts
        here = weights_on_host(topology, [weights[rank] for rank in hosts[self.home]])
        totals = [sum([weights[rank] for rank in ranks]) for ranks in hosts]
        others = [host for host, total in enumerate(totals) if total > 0 and host != self.home]
        weighing = Weighing(
            sources=[place for place, weight in enumerate(here) if weight > 0],
            weights=[weight for weight in here if weight > 0],
            senders=[(host, self.sum_dtypes[host]) for host in others],
            host_weights=[total for total in totals if total > 0],
            position=sum(host < self.home for host in others),
            pairs=pairs_of(topology, weights),
        )
        self._last_weighing = weights, weighing
        return weighing


class ExactPass:
    """One run of a plan.

    Attributes:
        is_finite: whether all results so far were finite, if the job requires it.
    """

    def __init__(
        self, plan: LongPlan, job: Job, values: HostValues, arithmetic: Arithmetic
    ) -> None:
        self.is_finite = True
        self.weighing = plan.weigh(job.weights)
        self._plan = plan
        self._job = job
        self._values = values
        self._arithmetic = arithmetic
        self._dtype = plan.layout.dtype
        self._swaps = plan.layout.pattern is Pattern.SWAP
        self._pipeline = Pipeline(plan.host.mail, encodes=False, chunk_bytes=plan.chunk_bytes)
        # The number of chunks that were sent before the ranks had compared their calls.
        self._sent_early = 0
        self._in_transit: dict[int, Transit] = {}

    def send_early(self, call: Header) -> Sent:
        """Sends the next chunk before ``run``, as long as there is memory for it."""
        plan = self._plan
        index = self._sent_early
        if index >= min(plan.windows[0].chunks.stop, plan.most_under_way):
            return ()
        if call.weight is not None and not gives_the_same(plan.host.handshake.weights_here()):
            return ()
        if not plan.host.mail.is_done_soon(partial(self._pipeline.takes_more, index)):
            return ()
        self._sent_early += 1
        return [(dest, message.size) for message, dest in self._send(index)]

    def discard_early(self) -> None:
        """Ends this pass instead of ``run``. Collective."""
        self._plan.host.handshake.discard_early()
        self._pipeline.finish()

    def run(self, chunks: range) -> None:
        """Reduces the chunks of a window."""
        steps = Steps(self._offer, self._combine, self._accept)
        self._pipeline.run(steps, chunks, 1, self._plan.most_under_way)

    def _transit(self, index: int) -> Transit:
        if index not in self._in_transit:
            self._in_transit[index] = Transit(self._plan.host.scratch.chunks, self._plan.part_bytes)
        return self._in_transit[index]

    def _posts(self, arrays: Sequence[Array], rank: int, transit: Transit) -> list[Post]:
        """The messages of a part, to or from a rank."""
        return [(message, rank) for message in transit.messages(arrays, self._plan.message_bytes)]

    def _send(self, index: int) -> list[Post]:
        """Starts the messages with this host's sums of a chunk, and returns them."""
        if not self.weighing.sources or self._job.op is None:
            return []
        chunk = self._plan.chunks[index]
        transit = self._transit(index)
        sends = []
        for part in chunk.owned if self._swaps else chunk.lent:
            total = self._values.sum(part, self.weighing, transit)
            dest = part.owner
            if self._swaps:
                transit.own_sums.append(total)
                dest = part.holders[1 - self._plan.home]
            sends += self._posts(total, dest, transit)
        self._pipeline.start(MEAN, index, (), sends)
        return sends

    def _offer(self, index: int) -> None:
        chunk = self._plan.chunks[index]
        transit = self._transit(index)
        if self._job.op is not None:
            receives = []
            for part in chunk.owned:
                sums = []
                for host, dtype in self.weighing.senders:
                    sums.append(transit.take(part.length, dtype))
                    receives += self._posts(sums[-1:], part.holders[host], transit)
                transit.sums.append(sums)
            self._pipeline.start(MEAN, index, receives, ())
        if index >= self._sent_early:
            self._send(index)
        if self._job.spread:
            # MPI would copy a result twice if it arrived before its receive.
            receives = []
            for part in chunk.lent:
                result = transit.take(part.length, self._dtype)
                receives += self._posts([result], part.owner, transit)
                transit.results.append(result)
            self._pipeline.start(RESULT, index, receives, ())

    def _combine(self, index: int) -> None:
        reduce = self._reduce_swapped if self._swaps else self._reduce_owned
        for number in range(len(self._plan.chunks[index].owned)):
            reduce(index, number)

    def _reduce_swapped(self, index: int, number: int) -> None:
        """Reduces a part over both hosts, and writes it."""
        part = self._plan.chunks[index].owned[number]
        transit = self._in_transit[index]
        others = transit.sums[number]
        if others and transit.own_sums:
            own = transit.own_sums[number]
            self.is_finite &= self._values.reduce(part, self.weighing, own, others[0])
        else:
            # Only one host has a weight.
            result = others[0] if others else transit.joined(transit.own_sums[number])
            self.is_finite &= self._values.write(part, result)

    def _reduce_owned(self, index: int, number: int) -> None:
        """Reduces an owned part over all hosts, sends the result to them, and writes it."""
        plan = self._plan
        part = plan.chunks[index].owned[number]
        transit = self._in_transit[index]
        weighing = self.weighing
        result = transit.take(part.length, self._dtype)
        if self._job.op is None:
            gather(self._values.views(part), [result])
        else:
            terms = transit.sums[number]
            if weighing.sources:
                own = transit.joined(self._values.sum(part, weighing, transit))
                terms = weighing.terms(terms, own)
            weights = weighing.host_weights
            self._arithmetic.reduce_hosts(terms, weights, weighing.pairs, part.start, result)
        if not self._job.spread:
            gather([result], self._values.views(part))
            return
        holders = *part.holders[plan.home + 1 :], *part.holders[: plan.home]
        messages = transit.messages([result], plan.message_bytes)
        sends = [(message, holder) for holder in holders for message in messages]
        self._pipeline.start(RESULT, index, (), sends)
        self.is_finite &= self._values.write(part, result)

    def _accept(self, index: int) -> None:
        transit = self._in_transit.pop(index)
        if transit.results:
            for part, result in zip(self._plan.chunks[index].lent, transit.results, strict=True):
                self.is_finite &= self._values.write(part, result)
        transit.release()
