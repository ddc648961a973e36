"""``Relay``: gives every rank one message of each host, for many pieces, in the background.

The ranks of a host take turns as the *holder* of a piece. It writes the host's message, trades it
with the holders on all other hosts, and forwards all messages to the other ranks of its host.

A piece is sent without waiting for earlier ones, so many of them share one latency. Messages are
read while nothing is ready to be sent. So no caller has to say which piece is the last.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

import numpy as np

from ..communicator import Array, Pending, Request, Transport
from ..meeting import Collective, Handshake
from ..topology import Topology
from ..waiting import RELAYED, Background, Mail

# The most memory for messages in transit. A link of 1 Gbit/s with a ping of 200 ms holds 25 MB.
_WINDOW_BYTES = 64 << 20


class Piece(Protocol):
    """Something that the ranks of a host have in common."""

    @property
    def nbytes(self) -> int:
        """The length of a message, equal on all ranks."""

    def write(self, message: Array) -> None:
        """Fills this host's message, shape ``(nbytes,)``; called on one of its ranks."""

    def read(self, messages: Array) -> None:
        """Gets those of all hosts, shape ``(hosts, nbytes)``, whose memory is then reused."""


@dataclass
class _Transit:
    """A piece that has not been read; its transfers are pairs of a rank and a message."""

    piece: Piece
    holders: Sequence[int]
    messages: Array
    transfers: deque[tuple[int, Pending]] = field(default_factory=deque)

    def is_done(self) -> bool:
        # Receipts come first, since gloo blocks in the test of a message that it has not sent.
        while self.transfers and self.transfers[0][1].done():
            self.transfers.popleft()
        return not self.transfers

    def missing(self) -> list[int]:
        return [self.transfers[0][0]] if self.transfers else []


class Relay:
    """One rank's side. All ranks must start the same pieces in the same order."""

    def __init__(
        self,
        transport: Transport,
        topology: Topology,
        mail: Mail,
        background: Background,
        collective: Collective,
        handshake: Handshake,
    ) -> None:
        self._transport = transport
        self._mail = mail
        self._background = background
        self._collective = collective
        self._handshake = handshake
        self._hosts = topology.hosts
        self._rank = transport.rank
        self._home = topology.host_of[transport.rank]
        # The ``is_ready`` of each call of ``start`` that the background has not reached.
        self._queue: deque[Callable[[], bool]] = deque()
        self._requests: deque[Request] = deque()
        self._transits: deque[_Transit] = deque()
        # Each is due when so many pieces have been read.
        self._callbacks: deque[tuple[int, Callable[[], None]]] = deque()
        self._read_count = 0
        self._spare: list[Array] = []

    def start(
        self,
        prepare: Callable[[], Sequence[Piece]],
        on_end: Callable[[], None],
        is_ready: Callable[[], bool] = lambda: True,
    ) -> None:
        """Returns at once; the functions run in the group's background. Collective.

        Args:
            prepare: returns the pieces. It may call collectives.
            on_end: called when they have been read, or after an error, which ``wait`` raises.
            is_ready: False while writing them would have to wait, as for a GPU behind its host.
        """
        self._collective.require_open()
        self._queue.append(is_ready)
        self._requests.append(self._background.start(partial(self._run, prepare, on_end)))

    def wait(self) -> None:
        """Returns when all pieces have been read; raises the first error."""
        errors = []
        while self._requests:
            try:
                self._requests.popleft().wait()
            except Exception as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _run(self, prepare: Callable[[], Sequence[Piece]], on_end: Callable[[], None]) -> None:
        self._queue.popleft()
        try:
            pieces: Sequence[Piece] = ()
            try:
                pieces = prepare()
            finally:
                self._callbacks.append((self._started_count + len(pieces), on_end))
            with self._collective:
                self._collective.is_direct = self._mail.is_direct = True
                self._send_all(deque(pieces))
                self._read_while_idle()
        except BaseException as error:
            self._handshake.fail(error)
            while self._callbacks:
                # A thread may be waiting for each of them, and the first error is the cause.
                with suppress(Exception):
                    self._callbacks.popleft()[1]()
            raise

    @property
    def _started_count(self) -> int:
        return self._read_count + len(self._transits)

    def _send_all(self, pieces: deque[Piece]) -> None:
        while pieces:
            while not self._has_room(pieces[0]):
                self._read_oldest()
            # gloo sends only after the receiver's request, which must not queue behind messages.
            expected = []
            while pieces and self._has_room(pieces[0]):
                expected.append(self._expect(pieces.popleft()))
            for transit in expected:
                if self._rank in transit.holders:
                    self._send(transit)

    def _has_room(self, piece: Piece) -> bool:
        used = sum(transit.messages.nbytes for transit in self._transits)
        return len(self._transits) < 2 or used + len(self._hosts) * piece.nbytes <= _WINDOW_BYTES

    def _expect(self, piece: Piece) -> _Transit:
        holders = [ranks[self._started_count % len(ranks)] for ranks in self._hosts]
        transit = _Transit(piece, holders, self._memory_for(piece))
        self._transits.append(transit)
        if self._rank not in holders:
            holder = holders[self._home]
            receipt = self._transport.receive(transit.messages.reshape(-1), holder, RELAYED)
            transit.transfers.append((holder, receipt))
            return transit
        for holder, message in zip(holders, transit.messages, strict=True):
            if holder != self._rank:
                receipts = self._mail.receive(message, holder, RELAYED)
                transit.transfers.extend((holder, receipt) for receipt in receipts)
        return transit

    def _send(self, transit: _Transit) -> None:
        message = transit.messages[self._home]
        transit.piece.write(message)
        for holder in (*transit.holders[self._home + 1 :], *transit.holders[: self._home]):
            parts = self._mail.send(message, holder, RELAYED)
            transit.transfers.extend((holder, part) for part in parts)
        if self._mail.delays_long_messages:
            # MPI moves them only while it is called.
            all(earlier.is_done() for earlier in self._transits)

    def _read_while_idle(self) -> None:
        """Leaves the rest to the next call of ``start``, as soon as its pieces are ready."""
        self._call_back()
        while self._transits and not self._can_send():
            if self._transits[0].is_done():
                self._read_oldest()
            else:
                self._mail.until(
                    lambda: self._can_send() or self._transits[0].is_done(),
                    self._transits[0].missing,
                )

    def _can_send(self) -> bool:
        return bool(self._queue) and self._queue[0]()

    def _read_oldest(self) -> None:
        transit = self._transits[0]
        self._mail.until(transit.is_done, transit.missing)
        for rank in self._hosts[self._home] if self._rank in transit.holders else ():
            if rank != self._rank:
                # Not by mail, which would count these bytes as sent between hosts.
                sent = self._transport.send(transit.messages.reshape(-1), rank, RELAYED)
                transit.transfers.append((rank, sent))
        self._mail.until(transit.is_done, transit.missing)
        transit.piece.read(transit.messages)
        self._spare.append(self._transits.popleft().messages)
        self._read_count += 1
        self._call_back()

    def _call_back(self) -> None:
        while self._callbacks and self._callbacks[0][0] <= self._read_count:
            self._callbacks.popleft()[1]()

    def _memory_for(self, piece: Piece) -> Array:
        """Reuses that of earlier pieces, since page faults take as long as a codec."""
        for index, messages in enumerate(self._spare):
            if messages.shape[1] == piece.nbytes:
                return self._spare.pop(index)
        while sum(messages.nbytes for messages in self._spare) > _WINDOW_BYTES:
            del self._spare[0]
        return np.zeros((len(self._hosts), piece.nbytes), np.uint8)
