"""The order in which a rank works on the chunks of a long reduction between hosts.

For each chunk of each atom (``topology.py``), a rank does up to three things:

    offer    reduce its host's values of a chunk that another host owns, and send the result there
    combine  reduce a chunk that it owns, over its host and then over all hosts; update; write back;
             send the result to the other hosts
    accept   write a result from another host to the memory of all ranks of its own host

A rank does whichever is possible next. It offers more chunks as long as nothing has arrived and the
transport takes them, which keeps distant links busy and needs little memory on near ones. The first
chunks are offered while the ranks still compare their calls.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from ..dtypes import is_power_of_two
from ..transport import Post, Transfers
from ..waiting import MEAN, RESULT, Mail

# The most memory for values in transit. A link of 1 Gbit/s with a ping of 200 ms holds 25 MB.
UNDER_WAY_BYTES = 32 << 20
# With more than this in transit, a further chunk waits until the transport has taken the last one.
_QUEUED_BYTES = 4 << 20
# A transport that has not taken it by then may be waiting for the receiver's answer, as MPI does if
# it was started without our settings. Only more chunks in transit can hide that round trip.
_STALLED_S = 0.02
# The largest staging block; each window costs a latency.
STAGING_BYTES = 32 << 20
# So many batches are offered before a rank looks for arrivals, since gloo then waits for them.
_BATCHES_AHEAD = 4

# The purpose of a message (its tag), and the index of its first chunk.
Stage = tuple[int, int]


class Steps(NamedTuple):
    """What a rank does with the batch of chunks that begins at an index."""

    offer: Callable[[int], None]
    combine: Callable[[int], None]
    accept: Callable[[int], None]


class Pipeline:
    """The messages of one reduction that are in transit, by stage."""

    def __init__(self, mail: Mail, *, encodes: bool, chunk_bytes: int = 0) -> None:
        """
        Args:
            encodes: such a rank has enough to do, so it does not wait before it offers more.
            chunk_bytes: the memory of a chunk in transit, if the rank should save it.
        """
        self._mail = mail
        self._is_eager = encodes or mail.sends_on_request
        self._requests: dict[Stage, list[Transfers]] = defaultdict(list)
        self._chunk_bytes = 0 if self._is_eager else chunk_bytes
        self._last_sums: Transfers | None = None

    def start(self, tag: int, index: int, receives: Sequence[Post], sends: Sequence[Post]) -> None:
        """Starts messages, which must be complete before the batch takes its next step."""
        if receives or sends:
            requests = self._mail.start(receives, sends, tag)
            self._requests[tag, index].append(requests)
            if tag == MEAN and not receives:
                self._last_sums = requests

    def takes_more(self, under_way: int) -> bool:
        """Whether a further chunk is worth its memory, with so many in transit."""
        if under_way < 2 or (under_way + 1) * self._chunk_bytes <= _QUEUED_BYTES:
            return True
        return self._last_sums is None or self._last_sums.done()

    def run(self, steps: Steps, chunks: range, batch: int, most_under_way: int) -> None:
        """Takes the steps for some chunks; ``batch`` and ``most_under_way`` count chunks."""
        offer, combine, accept = steps
        done = self._done
        ahead = batch * (_BATCHES_AHEAD if self._is_eager else 1)
        end = chunks.stop
        offered = combined = accepted = chunks.start
        while accepted < end:
            most = min(end, combined + most_under_way)
            if offered < min(most, combined + ahead):
                offer(offered)
                offered += batch
            elif accepted < combined and done((RESULT, accepted)):
                accept(accepted)
                accepted += batch
            elif combined < offered and done((MEAN, combined)):
                combine(combined)
                combined += batch
            elif offered < most and self.takes_more(offered - combined):
                # Chunks that follow each other closely reuse memory that is still in the cache.
                if self._is_eager or not self._mail.is_done_soon(partial(done, (MEAN, combined))):
                    offer(offered)
                    offered += batch
            else:
                stages = [(RESULT, accepted)] if accepted < combined else []
                stages += [(MEAN, combined)] if combined < offered else []
                self._wait(stages, offered - combined if offered < most else None)

    def finish(self) -> None:
        """Waits for all messages, instead of ``run``."""
        for stage in list(self._requests):
            self._wait([stage], None)

    def _done(self, stage: Stage) -> bool:
        requests = self._requests.get(stage)
        while requests and requests[0].done():
            del requests[0]
        return not requests

    def _wait(self, stages: Sequence[Stage], under_way: int | None) -> None:
        """Waits until one of the stages is done, or until it ``takes_more`` than ``under_way``."""
        stalled_at = time.monotonic() + _STALLED_S

        def can_offer() -> bool:
            if under_way is None:
                return False
            if time.monotonic() > stalled_at:
                self._chunk_bytes = 0
            return self.takes_more(under_way)

        def missing() -> list[int]:
            ranks: list[int] = []
            for stage in stages:
                for requests in self._requests[stage]:
                    ranks = requests.missing(ranks)
            return ranks

        self._mail.until(lambda: any(map(self._done, stages)) or can_offer(), missing)


def gives_the_same(weights: Sequence[float]) -> bool:
    """Whether a host's mean has the same bits for all weights of other hosts."""
    first, *others = weights
    return first > 0 and all(weight == first and is_power_of_two(weight) for weight in others)
