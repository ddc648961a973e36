"""``LongPlan``: an uncompressed reduction between hosts in chunks, in one pass over memory.

The chunks follow each other as ``pipeline.py`` describes. A rank that is alone on its host sends
from the memory of its buffer. Private buffers of several arrays or ranks pass through the staging
blocks, in windows (``windows.py``).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ..communicator import Array
from ..meeting import Header, Sent
from ..transport import Post
from ..waiting import MEAN, RESULT
from .arithmetic import Arithmetic
from .network import NetworkLayout, Pattern
from .one_host import Job, division, scaled_weights
from .pairs import Pair, pairs_of, weights_on_host
from .pipeline import UNDER_WAY_BYTES, Pipeline, Steps, gives_the_same
from .plan import Host, Route, fetch, stage
from .windows import Window, plan_windows

_LINE_BYTES = 64


class Part(NamedTuple):
    """The elements that a chunk has of an atom, with the atom's number, holders and owner."""

    atom: int
    start: int
    length: int
    holders: Sequence[int]
    owner: int


class Chunk(NamedTuple):
    """The parts that a rank reduces over all hosts, and those whose results it receives."""

    owned: list[Part]
    lent: list[Part]


class Weighing(NamedTuple):
    """What follows from the weights of all ranks; ranks and hosts without a weight are left out.

    Attributes:
        sources, weights: the places of this host's ranks, and their weights.
        senders: the other hosts, each with the dtype of its sums.
        position: of this host's weight in ``host_weights``.
        pairs: the order in which the hosts' sums are reduced; empty for all at once.
    """

    sources: list[int]
    weights: list[float]
    senders: list[tuple[int, np.dtype[Any]]]
    host_weights: list[float]
    position: int
    pairs: Sequence[Pair]


class LongPlan:
    """One rank's part in the reductions of a layout.

    Attributes:
        route, weights, read_bytes, written_bytes: as in ``ReductionPlan``.
        windows: those of the staging blocks; one without pieces if the buffers are shared.
        most_under_way: the most chunks in transit.
        chunk_bytes: the most memory for the messages of a chunk.
        cuts_messages: whether a part may need several.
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
        self._last_weighing: tuple[Sequence[float], Weighing] | None = None
        nbytes = layout.block_length * layout.dtype.itemsize
        self._blocks = [[block[:nbytes].view(layout.dtype) for block in each] for each in blocks]
        self.chunks = [Chunk([], []) for _ in range(-(-longest // layout.chunk_length))]
        messages = 0
        for number, atom in held:
            is_owned = layout.pattern is Pattern.SWAP or atom.owner == host.rank
            # The result, this host's sum, and for an owned part those of the other hosts.
            messages += layout.pattern is Pattern.OWNERS
            messages += len(host.board.ranks) > 1
            messages += is_owned * (len(topology.hosts) - 1)
            for index, chunk in enumerate(self.chunks):
                place = atom.chunk(index, len(self.chunks))
                part = Part(number, place.start, place.stop - place.start, atom.holders, atom.owner)
                if part.length:
                    (chunk.owned if is_owned else chunk.lent).append(part)
        for chunk in self.chunks:
            # Otherwise all hosts would send to the same one at a time.
            chunk.lent.sort(key=lambda part: topology.host_of[part.owner] < self.home)
        message_bytes = _aligned(min(layout.chunk_length, longest) * layout.wide.itemsize)
        mail = host.mail
        self.cuts_messages = mail.delays_long_messages and message_bytes > mail.message_bytes
        self.chunk_bytes = messages * message_bytes
        self.most_under_way = max(2, UNDER_WAY_BYTES // max(1, self.chunk_bytes))
        self.windows: Sequence[Window] = [Window(range(len(self.chunks)), [0] * len(atoms), [])]
        if layout.route is Route.STAGED and atoms:
            space = layout.block_length // len(atoms)
            per_window = len(self.chunks) if space >= longest else space // layout.chunk_length
            self.windows = plan_windows(
                layout.sizes, atoms, chunks=len(self.chunks), per_window=per_window, space=space
            )

    def run(self, call: Header, job: Job, arrays: Sequence[Array]) -> bool:
        """As ``ReductionPlan.run``; the arrays may have any shapes."""
        board = self.host.board
        handshake = self.host.handshake
        has_neighbours = self.host.topology.most_neighbours > 1
        arrays = [np.asarray(array).reshape(-1) for array in arrays]
        local = arrays if self.route is Route.SHARED else self._blocks[(handshake.sequence + 1) % 2]
        own = local[self.place]
        stage(self.windows[0].staged, arrays, own)
        work = ExactPass(self, job, local)
        weights = handshake.enter(call, send_early=lambda: work.send_early(call))
        self.weights = scaled_weights(weights) if weights else job.weights
        try:
            if weights:
                work.weighing = self.weigh(self.weights)
            for index, window in enumerate(self.windows):
                if index:
                    stage(window.staged, arrays, own)
                    handshake.host_barrier()
                work.run(window)
                if has_neighbours:
                    board.show_found(not work.is_finite)
                    handshake.host_barrier()
                fetch(window.staged, arrays, own)
        except BaseException as error:
            handshake.fail(error)
            raise
        # Each host writes the whole result, so its ranks know this without asking other hosts.
        return work.is_finite and not (job.finite and has_neighbours and board.any_found())

    def weigh(self, weights: Sequence[float]) -> Weighing:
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


def _aligned(nbytes: int) -> int:
    return -(-nbytes // _LINE_BYTES) * _LINE_BYTES


class Transit:
    """One chunk in transit.

    Attributes:
        memory: that of all its messages, of which ``used`` bytes are taken.
        own_sums: this host's sums of the owned parts, if they were sent.
        sums: for each owned part, the sums of the other hosts.
        results: those of the other parts.
    """

    def __init__(self, memory: Array) -> None:
        self.memory = memory
        self.used = 0
        self.own_sums: list[Array] = []
        self.sums: list[list[Array]] = []
        self.results: list[Array] = []

    def take(self, nbytes: int) -> Array:
        start = self.used
        self.used += _aligned(nbytes)
        return self.memory[start : start + nbytes]


class ExactPass:
    """One run of a plan.

    Attributes:
        is_finite: whether all results so far were finite, if the job requires it.
    """

    def __init__(self, plan: LongPlan, job: Job, local: Sequence[Array]) -> None:
        """``local`` are the buffers or the blocks of this host's ranks."""
        host = plan.host
        self.is_finite = True
        self.weighing = plan.weigh(job.weights)
        self._plan = plan
        self._job = job
        self._local = local
        self._dtype = plan.layout.dtype
        self._swaps = plan.layout.pattern is Pattern.SWAP
        self._arithmetic = Arithmetic(job, self._dtype, host.scratch, plan.shard)
        self._pipeline = Pipeline(host.mail, encodes=False)
        self._spare = host.scratch.chunks
        self._shifts = plan.windows[0].shifts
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
        self._sent_early += 1
        sends = self._sends(plan.chunks[index], self._begin(index))
        self._pipeline.start(MEAN, index, (), sends)
        return [(dest, message.size) for message, dest in sends]

    def run(self, window: Window) -> None:
        """Reduces the chunks of a window."""
        self._shifts = window.shifts
        steps = Steps(self._offer, self._combine, self._accept)
        self._pipeline.run(steps, window.chunks, 1, self._plan.most_under_way)

    def _begin(self, index: int) -> Transit:
        memory = self._spare.pop() if self._spare else None
        if memory is None or memory.size < self._plan.chunk_bytes:
            memory = np.empty(self._plan.chunk_bytes, np.uint8)
        transit = self._in_transit[index] = Transit(memory)
        return transit

    def _views(self, memory: Array, parts: Sequence[Part]) -> list[Array]:
        shifts = self._shifts
        return [
            memory[start + shifts[atom] : start + shifts[atom] + length]
            for atom, start, length, _, _ in parts
        ]

    def _sum_host(self, parts: Sequence[Part], transit: Transit) -> list[Array]:
        """This host's sums of some parts, without a copy if only one rank has a weight."""
        sources, weights, *_ = self.weighing
        dtype = self._plan.sum_dtypes[self._plan.home]
        if len(sources) == 1 and dtype == self._dtype:
            return self._views(self._local[sources[0]], parts)
        sums = [transit.take(part.length * dtype.itemsize).view(dtype) for part in parts]
        views = [self._views(self._local[source], parts) for source in sources]
        for total, *terms in zip(sums, *views, strict=True):
            self._arithmetic.combine(terms, weights, total)
        return sums

    def _sends(self, chunk: Chunk, transit: Transit) -> list[Post]:
        """The messages with this host's sums of a chunk."""
        if not self.weighing.sources or self._job.op is None:
            return []
        if not self._swaps:
            sums = zip(self._sum_host(chunk.lent, transit), chunk.lent, strict=True)
            return self._cut([(total.view(np.uint8), part.owner) for total, part in sums])
        transit.own_sums = self._sum_host(chunk.owned, transit)
        other = 1 - self._plan.home
        sums = zip(transit.own_sums, chunk.owned, strict=True)
        return self._cut([(total.view(np.uint8), part.holders[other]) for total, part in sums])

    def _cut(self, posts: list[Post]) -> list[Post]:
        """Cuts long messages into those that need no further round trip."""
        if not self._plan.cuts_messages:
            return posts
        most = self._plan.host.mail.message_bytes
        return [
            (data[start : start + most], rank)
            for data, rank in posts
            for start in range(0, data.size, most)
        ]

    def _offer(self, index: int) -> None:
        chunk = self._plan.chunks[index]
        is_sent = index < self._sent_early
        transit = self._in_transit[index] if is_sent else self._begin(index)
        if self._job.op is not None:
            receives: list[Post] = []
            for part in chunk.owned:
                sums = []
                for host, dtype in self.weighing.senders:
                    message = transit.take(part.length * dtype.itemsize)
                    receives.append((message, part.holders[host]))
                    sums.append(message.view(dtype))
                transit.sums.append(sums)
            sends = [] if is_sent else self._sends(chunk, transit)
            self._pipeline.start(MEAN, index, self._cut(receives), sends)
        if self._job.spread and chunk.lent:
            # MPI would copy a result twice if it arrived before its receive.
            receives = []
            for part in chunk.lent:
                message = transit.take(part.length * self._dtype.itemsize)
                receives.append((message, part.owner))
                transit.results.append(message.view(self._dtype))
            self._pipeline.start(RESULT, index, self._cut(receives), ())

    def _combine(self, index: int) -> None:
        owned = self._plan.chunks[index].owned
        transit = self._in_transit[index]
        _, _, _, host_weights, position, _ = self.weighing
        if self.weighing.sources and self._job.op is not None:
            own_sums = transit.own_sums if self._swaps else self._sum_host(owned, transit)
            for terms, total in zip(transit.sums, own_sums, strict=True):
                terms.insert(position, total)
        views = [self._views(memory, owned) for memory in self._local]
        for number, targets in enumerate(zip(*views, strict=True)):
            if self._swaps:
                terms = transit.sums[number]
                self.is_finite &= self._arithmetic.reduce_into(terms, host_weights, targets)
            else:
                self._finish_part(index, number, targets)

    def _finish_part(self, index: int, number: int, targets: Sequence[Array]) -> None:
        """Reduces an owned part over all hosts, sends the result to them, and writes it."""
        plan = self._plan
        part = plan.chunks[index].owned[number]
        transit = self._in_transit[index]
        message = transit.take(part.length * self._dtype.itemsize)
        result = message.view(self._dtype)
        if self._job.op is None:
            result[...] = targets[plan.place]
        else:
            *_, weights, _, pairs = self.weighing
            self._arithmetic.reduce_hosts(transit.sums[number], weights, pairs, part.start, result)
        if not self._job.spread:
            targets[plan.place][...] = result
            return
        holders = *part.holders[plan.home + 1 :], *part.holders[: plan.home]
        sends = self._cut([(message, holder) for holder in holders])
        self._pipeline.start(RESULT, index, (), sends)
        self.is_finite &= self._arithmetic.write(result, targets)

    def _accept(self, index: int) -> None:
        transit = self._in_transit.pop(index)
        if transit.results:
            lent = self._plan.chunks[index].lent
            views = [self._views(memory, lent) for memory in self._local]
            for result, *targets in zip(transit.results, *views, strict=True):
                self.is_finite &= self._arithmetic.write(result, targets)
        self._spare.append(transit.memory)
