"""``PersistentRequests``: messages that MPI starts with one call, and tests with another."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from functools import partial

from ..transport import Post
from .mpi_library import FAULT_TOLERANT, GIVEN_UP, MPI

# ``Testall`` would not tell which rank has died, and any thread may drop the last reference.
CAN_PERSIST = not FAULT_TOLERANT and MPI.Query_thread() == MPI.THREAD_MULTIPLE


class PersistentRequests:
    """``Requests`` whose ``start`` and ``done`` run no Python."""

    def __init__(
        self,
        comm: MPI.Intracomm,
        ranks: Sequence[int],
        receives: Sequence[Post],
        sends: Sequence[Post],
        tag: int,
    ) -> None:
        """``ranks`` are the numbers in ``comm`` of the group's ranks."""
        self._process = os.getpid()
        self._receives = receives
        self._sends = sends
        self._requests: list[MPI.Prequest] = []
        requests = self._requests
        for into, source in receives:
            requests.append(comm.Recv_init([into, MPI.BYTE], ranks[source], tag))
        for data, dest in sends:
            requests.append(comm.Send_init([data, MPI.BYTE], ranks[dest], tag))
        self.start = partial(MPI.Prequest.Startall, requests)
        self.done = partial(MPI.Request.Testall, requests)

    def __del__(self) -> None:
        if os.getpid() != self._process or MPI.Is_finalized():
            return
        if not MPI.Request.Testall(self._requests):
            # MPI may still access the memory of a message, which its request keeps alive.
            GIVEN_UP.extend(self._requests)
            return
        for request in self._requests:
            request.Free()

    def missing(self, known: Sequence[int] = ()) -> list[int]:
        count = len(self._receives)
        ranks = {*known, *_unfinished(self._requests[:count], self._receives)}
        return sorted(ranks or _unfinished(self._requests[count:], self._sends))


def _unfinished(requests: Iterable[MPI.Request], posts: Iterable[Post]) -> set[int]:
    return {rank for request, (_, rank) in zip(requests, posts, strict=True) if not request.Test()}
