"""A reduction between hosts, which also reduces within each host, in one pass over memory.

For each chunk of each atom (``topology.py``), a rank does up to three things:

    offer    reduce its host's values of a chunk that another host owns, and send the result there
    combine  reduce a chunk that it owns, over its host and then over all hosts; update; write back;
             send the result to the other hosts
    accept   write a result from another host to the memory of all ranks of its own host

A rank does whichever is possible next. It offers more chunks as long as nothing has arrived, which
keeps slow links busy and needs little memory on fast ones. The first chunks are offered while the
ranks still compare their calls.

Two hosts *swap* their values of a plain reduction, and both combine all chunks. That moves the same
number of bytes in one step instead of two. With a direct codec, any number of hosts swap.

Where nothing has to be converted, a rank sends from the memory of the buffers and receives into it.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Sequence
from itertools import accumulate, chain
from typing import Any

import numpy as np

from ..codecs import Codec, PlacedCodec, Way, at, is_direct, is_placed
from ..contract import Array, Pending
from ..dtypes import is_power_of_two, not_finite
from ..meeting import Board, Handshake, Header, Sent
from ..topology import Atom, Topology
from ..waiting import MEAN, RESULT, Mail
from .mean_loop import compiled_mean
from .one_host import BLOCK_BYTES, LONG_BLOCK_BYTES, Job, Pass, Scratch, Where, not_finite_error

# The most memory for values in transit. A link of 1 Gbit/s with a ping of 200 ms holds 25 MB.
_UNDER_WAY_BYTES = 32 << 20

# The purpose of a message (its tag), and the index of its chunk.
Stage = tuple[int, int]


class PassBetweenHosts(Pass):
    """One rank's part in a reduction between hosts."""

    _most_staged = sys.maxsize

    def __init__(
        self,
        job: Job,
        topology: Topology,
        rank: int,
        count: int,
        dtype: np.dtype[Any],
        scratch: Scratch,
        mail: Mail,
    ) -> None:
        super().__init__(job, topology, rank, count, dtype, scratch)
        self._topology, self._transfers = topology, _Transfers(mail, dtype, self._wide, job.codec)
        self._is_direct = is_direct(job.codec)
        # Suits the network. Each chunk in transit needs a buffer per other host.
        nbytes = LONG_BLOCK_BYTES if self._is_direct else BLOCK_BYTES
        self._length = max(1, nbytes // (len(topology.hosts) * dtype.itemsize))
        is_plain = job.op is not None and job.codec is None and job.update is None
        self._swaps = self._is_direct or (len(topology.hosts) == 2 and is_plain and job.spread)
        self._owned = [(i, a) for i, a in self._held if self._swaps or a.home == self._home]
        self._lent = [(i, a) for i, a in self._held if not self._swaps and a.home != self._home]
        # The values of this host and their message, by atom and chunk, if it needs them again.
        self._sums: dict[tuple[int, int], tuple[Array, Array]] = {}
        self._most_under_way = self._offered = 0
        # For each owned atom, how far its elements are from their place in the rule's arrays.
        places = accumulate((atom.stop - atom.start for _, atom in self._owned), initial=0)
        self._shifts = {i: at - a.start for (i, a), at in zip(self._owned, places, strict=False)}
        self.weigh(job.weights)

    def weigh(self, weights: Sequence[float]) -> None:
        """Sets the weight of each rank."""
        self._weights = [weights[r] for r in self._topology.hosts[self._home]]
        counted = [i for i, weight in enumerate(self._weights) if weight > 0]
        self._alone = counted[0] if len(counted) == 1 else None
        self._host_weights = [sum(weights[r] for r in ranks) for ranks in self._topology.hosts]
        self._counted = [weight for weight in self._host_weights if weight > 0]
        # The loop overwrites the values of all hosts, which only such a codec has all decoded.
        is_fused = self._rule is not None and self._job.op == "mean" and is_placed(self._job.codec)
        self._step_loop = None
        if is_fused and self._counted:
            finite = self._job.finite
            self._step_loop = compiled_mean(self._dtype, self._counted, self._rule, finite=finite)

    def enter(
        self,
        call: Header,
        buffer: Array,
        local: Sequence[Array] | None,
        handshake: Handshake,
        board: Board,
    ) -> list[float]:
        """Enters the collective, and sends the first values while the ranks compare their calls.

        If all results must be finite and there is a codec, it first checks this host's values.

        Args:
            local: the buffers of this host's ranks; None if they are private.

        Returns:
            The weights of all ranks, if they have any.

        Raises:
            NotFiniteError: on every rank, if there is a codec and some values are not finite.
        """
        checks = self._job.codec is not None and self._job.finite
        is_read = call.weight is None or call.weight > 0
        found = np.array(not_finite(buffer) if checks and is_read else (0, 0))

        def of_host() -> Array:
            return np.concatenate(board.data(handshake.sequence, found.dtype, found.size))

        def send_early() -> Sent:
            if local is None or self._job.op is None or (checks and of_host()[::2].any()):
                return ()
            if call.weight is not None and not _gives_the_same(handshake.weights_here()):
                return ()
            with np.errstate(all="ignore"):
                return self._offer_early(local)

        if not checks:
            return handshake.enter(call, send_early=send_early)
        board.show_data(found, handshake.sequence + 1)
        weights = handshake.enter(call, of_host, is_payload=False, send_early=send_early)
        everyone = self._topology.by_rank(
            [counts.view(found.dtype).reshape(-1, 2).tolist() for counts in handshake.offers]
        )
        if any(count for count, _ in everyone):
            handshake.discard_early()
            raise not_finite_error(everyone)
        return weights

    def _offer_early(self, local: Sequence[Array]) -> Sent:
        """Offers the next chunk before ``run``, as long as there is memory for it."""
        self._cut(self._length)
        if self._offered == min(self.chunks, self._most_under_way):
            return ()
        self._offered += 1
        return self._send_sums(local, self._place, self._offered - 1)

    def _cut(self, length: int) -> None:
        super()._cut(length)
        nbytes = length * self._dtype.itemsize * len(self._held) * len(self._topology.hosts)
        self._most_under_way = max(2, _UNDER_WAY_BYTES // max(nbytes, 1))

    def _work(self, local: Sequence[Array], where: Where, chunks: range) -> None:
        """Processes some of the chunks, each in the order offer, combine, accept."""
        done, end = self._transfers.done, chunks.stop
        offered = combined = accepted = chunks.start
        while accepted < end:
            if accepted < combined and done(RESULT, accepted):
                self._accept(local, where, accepted)
                accepted += 1
            elif combined < offered and done(MEAN, combined):
                self._combine(local, where, combined)
                combined += 1
            elif offered < min(end, combined + self._most_under_way):
                self._offer(local, where, offered)
                offered += 1
            else:
                waiting = [(RESULT, accepted)] if accepted < combined else []
                waiting += [(MEAN, combined)] if combined < offered else []
                self._transfers.wait(*waiting)

    def _offer(self, local: Sequence[Array], where: Where, index: int) -> None:
        if self._job.op is None:
            return
        for i, atom in self._owned:
            part = atom.chunk(index, self.chunks)
            for host, holder in enumerate(atom.holders):
                if host != self._home and self._host_weights[host] > 0:
                    length, dtype = part.stop - part.start, self._dtype_from(host)
                    self._transfers.receive(length, dtype, holder, MEAN, index, i)
        if index >= self._offered:
            self._send_sums(local, where, index)

    def _send_sums(self, local: Sequence[Array], where: Where, index: int) -> Sent:
        """Sends this host's values of a chunk; returns the destinations and lengths in bytes."""
        sent: list[tuple[int, int]] = []
        if self._host_weights[self._home] == 0:
            return sent
        for i, atom in self._owned if self._swaps else self._lent:
            values = self._of_host([memory[where(i, index)] for memory in local])
            message = self._transfers.encoded(values, atom.chunk(index, self.chunks), "values")
            dests: Sequence[int] = [atom.owner]
            if self._swaps:
                self._sums[i, index] = values, message
                dests = atom.holders[self._home + 1 :] + atom.holders[: self._home]
            for dest in dests:
                self._transfers.send(message, dest, MEAN, index)
                sent.append((dest, message.nbytes))
        return sent

    def _of_host(self, parts: Sequence[Array]) -> Array:
        """This host's reduced values, without a copy if only one rank has a weight."""
        dtype = self._dtype_from(self._home)
        if self._alone is not None:
            return parts[self._alone].astype(dtype, copy=False)
        assert self._job.op is not None
        out = np.empty(parts[0].size, dtype)
        return self._scratch.combine(self._job.op, parts, self._weights, out)

    def _dtype_from(self, host: int) -> np.dtype[Any]:
        """The dtype of a host's values; those of a single rank lose nothing in its own."""
        is_alone = len(self._topology.hosts[host]) == 1 and self._job.codec is None
        return self._dtype if is_alone else self._wide

    def _combine(self, local: Sequence[Array], where: Where, index: int) -> None:
        job, transfers = self._job, self._transfers
        for i, atom in self._lent if job.spread else ():
            # What was sent from here has arrived, so it can be overwritten.
            mine = local[self._me][where(i, index)]
            into = None if self._apart else mine
            transfers.receive(mine.size, self._dtype, atom.owner, RESULT, index, i, into)
        for i, atom in self._owned:
            part, parts = atom.chunk(index, self.chunks), [m[where(i, index)] for m in local]
            result, unsent = parts[self._me], None
            if job.op is not None:
                means, unsent = self._of_hosts(parts, part, i, atom, index)
                result = self._updated_mean(means, part, i, result)
            if unsent is not None:
                result += unsent
            message = result = self._rounded(result, parts[self._me])
            if job.codec is not None and job.spread and not self._is_direct:
                message = transfers.encoded(result, part, "result")
                result = transfers.decoded(message, part, "result")
            for host, holder in enumerate(atom.holders):
                if host != self._home and job.spread and not self._swaps:
                    transfers.send(message, holder, RESULT, index)
            self._write(result, parts)

    def _of_hosts(
        self, parts: Sequence[Array], part: slice, i: int, atom: Atom, index: int
    ) -> tuple[list[Array], Array | None]:
        """The values of all hosts with a weight, and what a direct codec has not sent of ours."""
        means, transfers, unsent = [], self._transfers, None
        for host, weight in enumerate(self._host_weights):
            if weight == 0:
                continue
            if host != self._home:
                values = transfers.take(MEAN, index, i, atom.holders[host], part, "values")
            elif self._swaps:
                own, message = self._sums.pop((i, index))
                values = transfers.decoded(message, part, "values")
                unsent = own - values if self._is_direct else None
            else:
                values = self._of_host(parts)
                if is_placed(self._job.codec):
                    # Such a codec treats the values of all hosts alike.
                    message = transfers.encoded(values, part, "values")
                    values = transfers.decoded(message, part, "values")
            means.append(values)
        return means, unsent

    def _updated_mean(self, means: Sequence[Array], part: slice, i: int, own: Array) -> Array:
        """Reduces the hosts' values of a part of atom ``i``, and applies the update."""
        if self._step_loop is not None:
            assert self._rule is not None
            here = slice(part.start + self._shifts[i], part.stop + self._shifts[i])
            if not self._step_loop(here, means):
                # The loop has left the elements whose result is not finite as they were.
                means[0][(np.stack(means) != self._rule.kept[0][here]).any(axis=0)] = np.nan
            return means[0]
        # Not in scratch memory, since the result may be sent from here.
        is_apart = self._apart or self._wide != self._dtype
        out = np.empty(own.size, self._wide) if is_apart else own
        assert self._job.op is not None
        result = self._scratch.combine(self._job.op, means, self._counted, out)
        for update, here, values in self._updates(part, result):
            update(here, values)
        return result

    def _accept(self, local: Sequence[Array], where: Where, index: int) -> None:
        for i, atom in self._lent if self._job.spread else ():
            part = atom.chunk(index, self.chunks)
            result = self._transfers.take(RESULT, index, i, atom.owner, part, "result")
            self._write(result, [memory[where(i, index)] for memory in local])


class _Transfers:
    """The messages that one pass sends and receives, by purpose and chunk."""

    def __init__(
        self,
        mail: Mail,
        dtype: np.dtype[Any],
        wide: np.dtype[Any],
        codec: Codec | PlacedCodec | None,
    ) -> None:
        """Results are decoded to ``dtype``, and the values of hosts to ``wide``."""
        self._mail, self._dtypes, self._codec = mail, {"result": dtype, "values": wide}, codec
        # The rank at the other end of each message, and the message's pieces.
        self._under_way: dict[Stage, deque[tuple[int, Sequence[Pending]]]] = defaultdict(deque)
        self._received: dict[tuple[Stage, int, int], Array] = {}

    def encoded(self, values: Array, part: slice, way: Way) -> Array:
        """Encodes the values of a part of the buffer; returns them unchanged without a codec."""
        if self._codec is None:
            return values
        message = np.empty(self._codec.encoded_bytes(values.size), np.uint8)
        at(self._codec, part, way).encode(values, message)
        return message

    def decoded(self, message: Array, part: slice, way: Way) -> Array:
        """Decodes a message of ``encoded``."""
        if self._codec is None:
            return message
        values = np.empty(part.stop - part.start, self._dtypes[way])
        at(self._codec, part, way).decode(message, values)
        return values

    def send(self, data: Array, dest: int, tag: int, index: int) -> None:
        """Starts sending for chunk ``index``; ``data`` must not change until ``done``."""
        self._under_way[tag, index].append((dest, self._mail.send(data, dest, tag)))

    def receive(
        self,
        length: int,
        dtype: np.dtype[Any],
        source: int,
        tag: int,
        index: int,
        atom: int,
        into: Array | None = None,
    ) -> None:
        """Starts receiving ``length`` elements, without a codec into ``into`` if it is given."""
        if self._codec is not None:
            into = np.empty(self._codec.encoded_bytes(length), np.uint8)
        elif into is None:
            into = np.empty(length, dtype)
        self._under_way[tag, index].append((source, self._mail.receive(into, source, tag)))
        self._received[(tag, index), atom, source] = into

    def done(self, tag: int, index: int) -> bool:
        """Whether all messages of a chunk have been sent and received."""
        messages = self._under_way[tag, index]
        while messages and all(piece.done() for piece in messages[0][1]):
            messages.popleft()
        return not messages

    def wait(self, *stages: Stage) -> None:
        """Waits until one of these stages is done."""

        def late() -> list[int]:
            found: set[int] = set()
            for peer, pieces in chain.from_iterable(self._under_way[stage] for stage in stages):
                # A transport may deliver a rank's messages only in the order in which they are
                # awaited.
                if peer not in found and not all(piece.done() for piece in pieces):
                    found.add(peer)
            return sorted(found)

        self._mail.until(lambda: any(self.done(*stage) for stage in stages), late)

    def take(self, tag: int, index: int, atom: int, source: int, part: slice, way: Way) -> Array:
        """The decoded values that were received for an atom, once its chunk is done."""
        return self.decoded(self._received.pop(((tag, index), atom, source)), part, way)


def _gives_the_same(weights: Sequence[float]) -> bool:
    """Whether a host's mean has the same bits for all weights of other hosts."""
    first, *others = weights
    return first > 0 and all(weight == first and is_power_of_two(weight) for weight in others)
