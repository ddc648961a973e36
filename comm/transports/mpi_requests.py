"""MPI's requests: of single messages, and of several that one call tests.

``Testall`` would not tell which rank has died, so fault-tolerant jobs use only single messages.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from ..errors import MismatchError, RankFailure, require_length
from ..transport import Post
from .mpi_library import FAULT_TOLERANT, GIVEN_UP, MPI, is_of_lost

# Persistent requests are freed by the thread that drops the last reference.
CAN_PERSIST = not FAULT_TOLERANT and MPI.Query_thread() == MPI.THREAD_MULTIPLE


class Message:
    """A message to a rank of a group."""

    _status: MPI.Status | None = None

    def __init__(self, request: MPI.Request, peer: int, died: Callable[[int], RankFailure]) -> None:
        """``died`` makes the error if the other rank dies."""
        self.request = request
        self.peer = peer
        self._died = died

    def __del__(self) -> None:
        # MPI may still access the message's memory, which the request keeps alive.
        if self.request != MPI.REQUEST_NULL:
            GIVEN_UP.append(self.request)

    def done(self) -> bool:
        try:
            return self.request.Test(self._status)
        except MPI.Exception as error:
            if not is_of_lost(error):
                raise
            raise self._died(self.peer) from None


class Receipt(Message):
    """A message from a rank.

    Attributes:
        nbytes: its length, once it has arrived.
    """

    def __init__(
        self,
        request: MPI.Request,
        nbytes: int,
        source: int,
        died: Callable[[int], RankFailure],
        *,
        exact: bool,
    ) -> None:
        super().__init__(request, source, died)
        self.nbytes, self._exact, self._here = nbytes, exact, False

    def done(self) -> bool:
        if not self._here:
            status = self._status = self._status or MPI.Status()
            try:
                self._here = super().done()
            except MPI.Exception as error:
                if error.Get_error_class() != MPI.ERR_TRUNCATE:
                    raise
                raise MismatchError(
                    f"the message from rank {self.peer} must have {self.nbytes} bytes, got more"
                ) from None
            if self._here:
                count = status.Get_count(MPI.BYTE)
                if self._exact:
                    require_length(count, self.nbytes, self.peer)
                self.nbytes = count
        return self._here


class JointTransfers:
    """``Transfers`` whose ``done`` runs no Python."""

    def __init__(self, receipts: Sequence[Receipt], sends: Sequence[Message]) -> None:
        self._receipts = receipts
        self._sends = sends
        self.done = partial(MPI.Request.Testall, [each.request for each in (*receipts, *sends)])

    def missing(self, known: Sequence[int] = ()) -> list[int]:
        ranks = {*known, *(each.peer for each in self._receipts if not each.request.Test())}
        return sorted(ranks or {each.peer for each in self._sends if not each.request.Test()})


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
