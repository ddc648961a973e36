"""``send`` and ``recv`` of torch.distributed over a communicator: with tags, and from any rank.

A header with the tag and the length comes before each message. While one is expected, a thread
receives whatever its sender sends, so that sending never waits for a call of ``wait``.
"""

from __future__ import annotations

import atexit
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta

import numpy as np
import torch.distributed as dist
from torch import Tensor

from localsgd.comm.communicator import Array, Pending, Repeated
from localsgd.comm.groups.group import Group
from localsgd.comm.waiting import Background, UnknownRanks
from localsgd.torch.distributed.tensor_collectives import bytes_of, write

# A tag of the transport that no operation of a group uses.
_TAG = 5
_PIECE_BYTES, _POLL_S = 1 << 30, 1e-3


@dataclass(eq=False)
class _Expected:
    """A message that was asked for; ``source`` is None for any rank, until it has arrived."""

    source: int | None
    tag: int
    data: Array | None = None


class Mailbox:
    """The messages between single ranks of a group."""

    def __init__(self, comm: Group) -> None:
        self._comm, self._lock = comm, threading.Lock()
        self._expected: list[_Expected] = []
        self._arrived: list[_Expected] = []
        self._readers: dict[int, Iterator[None]] = {}
        self._thread: Repeated | None = None
        self._is_closed = False

    def send(self, tensor: Tensor, dest: int, tag: int) -> dist.Work:
        data = bytes_of(tensor)
        pieces = [np.array([tag, data.size]).view(np.uint8), *_pieces(data)]
        with self._lock:
            sent = [self._comm.transport.send(piece, dest, _TAG) for piece in pieces]
        return _Sending(self._comm, sent, dest)

    def receive(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        expected = _Expected(source, tag)
        with self._lock:
            self._expected.append(expected)
            if self._thread is None and Background.has_thread:
                self._thread = self._comm.beside(self._turn)
                # The thread must end before MPI does.
                atexit.unregister(self._close)
                atexit.register(self._close)
        return _Receiving(self, self._comm, expected, tensor)

    def sources(self, expected: _Expected) -> list[int]:
        others = (rank for rank in range(self._comm.size) if rank != self._comm.rank)
        return [*others] if expected.source is None else [expected.source]

    def poll(self) -> None:
        """Receives what has come, and gives messages to those who expect them, in order."""
        with self._lock:
            for source in {rank for it in self._expected for rank in self.sources(it)}:
                if source not in self._readers:
                    self._readers[source] = self._read(source)
                if next(self._readers[source], True):
                    del self._readers[source]
            for expected in tuple(self._expected):
                for message in self._arrived:
                    if message.tag == expected.tag and expected.source in (None, message.source):
                        expected.source, expected.data = message.source, message.data
                        self._expected.remove(expected)
                        self._arrived.remove(message)
                        break

    def _read(self, source: int) -> Iterator[None]:
        """Receives one message; yields while it would wait."""
        header = np.empty(2, np.int64)
        yield from self._fill(header.view(np.uint8), source)
        data = np.empty(header[1], np.uint8)
        yield from self._fill(data, source)
        self._arrived.append(_Expected(source, int(header[0]), data))

    def _fill(self, data: Array, source: int) -> Iterator[None]:
        for piece in [self._comm.transport.receive(it, source, _TAG) for it in _pieces(data)]:
            while not piece.done():
                yield

    def _turn(self, _: float) -> float | None:
        self.poll()
        with self._lock:
            if self._expected and not self._is_closed:
                return _POLL_S
            self._thread = None
            return None

    def _close(self) -> None:
        self._is_closed, thread = True, self._thread
        if thread is not None:
            thread.close()


def _pieces(data: Array) -> list[Array]:
    return [data[begin : begin + _PIECE_BYTES] for begin in range(0, data.size, _PIECE_BYTES)]


class _Sending(dist.Work):
    def __init__(self, comm: Group, pieces: Sequence[Pending], dest: int) -> None:
        super().__init__()
        self._comm, self._pieces, self._dest = comm, pieces, dest

    def is_completed(self) -> bool:
        return all(piece.done() for piece in self._pieces)

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._comm.until(self.is_completed, lambda: [self._dest])
        return True


class _Receiving(dist.Work):
    def __init__(self, mailbox: Mailbox, comm: Group, expected: _Expected, into: Tensor) -> None:
        super().__init__()
        self._mailbox, self._comm, self._expected = mailbox, comm, expected
        self._into: Tensor | None = into

    def is_completed(self) -> bool:
        self._mailbox.poll()
        if self._expected.data is not None and self._into is not None:
            write(self._into, self._expected.data)
            self._into = None
        return self._into is None

    def wait(self, timeout: timedelta | None = None) -> bool:
        sources = self._mailbox.sources(self._expected)
        # A rank that has ended is no fault as long as another may send.
        anyone = UnknownRanks(self._comm.rank, "none has sent its message", lambda _: None)
        self._comm.until(self.is_completed, lambda: sources, anyone if sources[1:] else None)
        return True

    def _source_rank(self) -> int:
        assert self._expected.source is not None
        return self._expected.source

    source_rank = _source_rank
