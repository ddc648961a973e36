"""``LongPlan``: an uncompressed reduction between hosts in chunks, in one pass over memory.

The chunks follow each other as ``pipeline.py`` describes. A rank that is alone on its host sends
from the memory of its buffer. Private buffers of several arrays or ranks pass through the staging
blocks, in windows (``windows.py``).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ..contract import Array
from ..meeting import Header, Sent
from ..transport import Post
from ..waiting import MEAN, RESULT
from .arithmetic import Arithmetic
from .network import NetworkLayout, Pattern
from .one_host import Job, division, scaled_weights
from .pipeline import UNDER_WAY_BYTES, Pipeline, Steps, gives_the_same
from .plan import Host, Route, fetch, stage
from .windows import Window, plan_windows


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


class LongPlan:
    """One rank's part in the reductions of a layout.

    Attributes:
        route, weights, read_bytes, written_bytes: as in ``ReductionPlan``.
        windows: those of the staging blocks; one without pieces if the buffers are shared.
        most_under_way: the most chunks in transit.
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
        nbytes = layout.block_length * layout.dtype.itemsize
        self._blocks = [[block[:nbytes].view(layout.dtype) for block in each] for each in blocks]
        self.chunks = [Chunk([], []) for _ in range(-(-longest // layout.chunk_length))]
        messages = 1
        for number, atom in held:
            is_owned = layout.pattern is Pattern.SWAP or atom.owner == host.rank
            messages += len(topology.hosts) if is_owned else 1
            for index, chunk in enumerate(self.chunks):
                place = atom.chunk(index, len(self.chunks))
                part = Part(number, place.start, place.stop - place.start, atom.holders, atom.owner)
                if part.length:
                    (chunk.owned if is_owned else chunk.lent).append(part)
        self.message_bytes = min(layout.chunk_length, longest) * layout.wide.itemsize
        self.most_under_way = max(2, UNDER_WAY_BYTES // max(1, messages * self.message_bytes))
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
        own = local[board.ranks.index(self.host.rank)]
        stage(self.windows[0].staged, arrays, own)
        work = ExactPass(self, job, local)
        weights = handshake.enter(call, send_early=lambda: work.send_early(call))
        self.weights = scaled_weights(weights) if weights else job.weights
        try:
            if weights:
                work.weigh(self.weights)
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


class ExactPass:
    """One run of a plan.

    Attributes:
        is_finite: whether all results so far were finite, if the job requires it.
    """

    def __init__(self, plan: LongPlan, job: Job, local: Sequence[Array]) -> None:
        """``local`` are the buffers or the blocks of this host's ranks."""
        host = plan.host
        self.is_finite = True
        self._plan = plan
        self._job = job
        self._local = local
        self._home = host.topology.host_of[host.rank]
        self._me = host.board.ranks.index(host.rank)
        self._dtype = plan.layout.dtype
        self._swaps = plan.layout.pattern is Pattern.SWAP
        self._arithmetic = Arithmetic(job, self._dtype, host.scratch, plan.shard)
        self._pipeline = Pipeline(host.mail)
        self._spare = host.scratch.chunks
        self._window = plan.windows[0]
        # The number of chunks that were sent before the ranks had compared their calls.
        self._sent_early = 0
        # By chunk: the memory of its messages; for each owned part, this host's sum if it was
        # sent, and those of the other hosts; the result of each other part.
        self._memory: dict[int, list[Array]] = {}
        self._own_sums: dict[int, list[Array]] = {}
        self._sums: dict[int, list[list[Array]]] = {}
        self._results: dict[int, list[Array]] = {}
        self.weigh(job.weights)

    def weigh(self, weights: Sequence[float]) -> None:
        """Sets the weight of each rank."""
        hosts = self._plan.host.topology.hosts
        here = [weights[rank] for rank in hosts[self._home]]
        self._weights = [weight for weight in here if weight > 0]
        self._sources = [
            memory for memory, weight in zip(self._local, here, strict=True) if weight > 0
        ]
        totals = [sum([weights[rank] for rank in ranks]) for ranks in hosts]
        self._host_weights = [total for total in totals if total > 0]
        # The values of a single rank lose nothing in their own dtype.
        dtypes = [self._plan.layout.wide if len(ranks) > 1 else self._dtype for ranks in hosts]
        self._sum_dtype = dtypes[self._home]
        self._senders = [
            (host, dtypes[host])
            for host, total in enumerate(totals)
            if total > 0 and host != self._home
        ]
        self._own_position = sum(host < self._home for host, _ in self._senders)

    def send_early(self, call: Header) -> Sent:
        """Sends the next chunk before ``run``, as long as there is memory for it."""
        index = self._sent_early
        if index >= min(self._window.chunks.stop, self._plan.most_under_way):
            return ()
        if call.weight is not None and not gives_the_same(self._plan.host.handshake.weights_here()):
            return ()
        self._sent_early += 1
        sends = self._sends(index)
        self._pipeline.start(MEAN, index, (), sends)
        return [(dest, message.size) for message, dest in sends]

    def run(self, window: Window) -> None:
        """Reduces the chunks of a window."""
        self._window = window
        steps = Steps(self._offer, self._combine, self._accept)
        self._pipeline.run(steps, window.chunks, 1, self._plan.most_under_way)

    def _views(self, memories: Sequence[Array], part: Part) -> list[Array]:
        start = part.start + self._window.shifts[part.atom]
        return [memory[start : start + part.length] for memory in memories]

    def _message(self, index: int, nbytes: int) -> Array:
        """Bytes that a chunk can use until it is accepted."""
        memory = self._spare.pop() if self._spare else None
        if memory is None or memory.size < nbytes:
            memory = np.empty(self._plan.message_bytes, np.uint8)
        self._memory.setdefault(index, []).append(memory)
        return memory[:nbytes]

    def _sum_host(self, index: int, part: Part) -> Array:
        """This host's sum of a part, without a copy if only one rank has a weight."""
        terms = self._views(self._sources, part)
        dtype = self._sum_dtype
        if len(terms) == 1 and dtype == self._dtype:
            return terms[0]
        total = self._message(index, part.length * dtype.itemsize).view(dtype)
        self._arithmetic.combine(terms, self._weights, total)
        return total

    def _sends(self, index: int) -> list[Post]:
        """The messages with this host's sums of a chunk."""
        if not self._sources or self._job.op is None:
            return []
        owned, lent = self._plan.chunks[index]
        if not self._swaps:
            return [(self._sum_host(index, part).view(np.uint8), part.owner) for part in lent]
        sums = self._own_sums[index] = [self._sum_host(index, part) for part in owned]
        other = 1 - self._home
        return [
            (total.view(np.uint8), part.holders[other])
            for total, part in zip(sums, owned, strict=True)
        ]

    def _offer(self, index: int) -> None:
        if self._job.op is None:
            return
        receives: list[Post] = []
        self._sums[index] = []
        for part in self._plan.chunks[index].owned:
            sums = []
            for host, dtype in self._senders:
                message = self._message(index, part.length * dtype.itemsize)
                receives.append((message, part.holders[host]))
                sums.append(message.view(dtype))
            self._sums[index].append(sums)
        sends = self._sends(index) if index >= self._sent_early else []
        self._pipeline.start(MEAN, index, receives, sends)

    def _combine(self, index: int) -> None:
        owned, lent = self._plan.chunks[index]
        itemsize = self._dtype.itemsize
        if self._job.spread and lent:
            messages = self._results[index] = [
                self._message(index, part.length * itemsize) for part in lent
            ]
            receives = [(data, part.owner) for data, part in zip(messages, lent, strict=True)]
            self._pipeline.start(RESULT, index, receives, ())
        for position, part in enumerate(owned):
            targets = self._views(self._local, part)
            result = self._result(index, position, part, targets[self._me])
            if not self._job.spread:
                targets[self._me][...] = result
                continue
            if not self._swaps:
                message = result.view(np.uint8)
                holders = part.holders[self._home + 1 :], part.holders[: self._home]
                sends = [(message, holder) for some in holders for holder in some]
                self._pipeline.start(RESULT, index, (), sends)
            self.is_finite &= self._arithmetic.write(result, targets)

    def _result(self, index: int, position: int, part: Part, own: Array) -> Array:
        """The result of an owned part, of which ``own`` are this rank's values."""
        result = self._message(index, part.length * self._dtype.itemsize).view(self._dtype)
        if self._job.op is None:
            result[...] = own
            return result
        terms = self._sums[index][position]
        if self._sources:
            total = self._own_sums[index][position] if self._swaps else self._sum_host(index, part)
            terms.insert(self._own_position, total)
        self._arithmetic.reduce(terms, self._host_weights, part.start, result)
        return result

    def _accept(self, index: int) -> None:
        if messages := self._results.pop(index, None):
            for message, part in zip(messages, self._plan.chunks[index].lent, strict=True):
                targets = self._views(self._local, part)
                self.is_finite &= self._arithmetic.write(message.view(self._dtype), targets)
        self._sums.pop(index, None)
        self._own_sums.pop(index, None)
        self._spare += self._memory.pop(index, ())
