"""``Mail``: messages of any length between ranks, and exchange of small JSON values.

Long messages are sent in pieces that every MPI library accepts. JSON values go to rank 0 and back
as text, along a tree if each peer costs a connection. Nothing is ever unpickled.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from ..communicator import Array, Json, Pending, Transport, as_bytes
from ..transport import Post, Requests, Transfers
from .tree import Node
from .waiter import MESSAGE_SPIN_S, Missing, Waiter

CONTROL, MEAN, RESULT, DIRECT, GATHERED = range(5)
# The transports use the tags between.
RELAYED = 7
_PIECE_BYTES = 1 << 30
# Among 1,024 ranks, rank 0 then has 15 children, and a value takes at most 5 hops to reach it.
_TREE_BASE = 4


class Mail:
    """One rank's messages over a transport, with a deadline.

    Attributes:
        sent, received: bytes of payload so far.
        control: bytes of headers and JSON values sent so far.
        is_direct: whether messages were sent outside of collectives.
        delays_long_messages, message_bytes, sends_on_request: as in ``Transport``.
        is_done_soon: as in ``Waiter``.
    """

    def __init__(self, transport: Transport, waiter: Waiter) -> None:
        self._transport, self._waiter = transport, waiter
        self.sent = self.received = self.control = 0
        self.is_direct = False
        self.is_done_soon = waiter.is_done_soon
        self.delays_long_messages = transport.delays_long_messages
        self.message_bytes = transport.message_bytes
        self.sends_on_request = transport.sends_on_request

    def send(self, data: Array, dest: int, tag: int) -> Sequence[Pending]:
        """Starts sending; ``data`` must not change until all pieces are done."""
        content = as_bytes(data)
        if tag == CONTROL:
            self.control += content.size
        else:
            self.sent += content.size
        return [self._transport.send(piece, dest, tag) for piece in _pieces(content)]

    def receive(self, into: Array, source: int, tag: int) -> list[Pending]:
        """Starts receiving a message of exactly the size of ``into``."""
        content = as_bytes(into)
        if tag != CONTROL:
            self.received += content.size
        return [self._transport.receive(piece, source, tag) for piece in _pieces(content)]

    def start(self, receives: Sequence[Post], sends: Sequence[Post], tag: int) -> Transfers:
        """Starts messages of payload whose lengths both ends know; none needs several pieces."""
        for into, _ in receives:
            self.received += into.size
        for data, _ in sends:
            self.sent += data.size
        return self._transport.start(receives, sends, tag)

    def prepare(self, receives: Sequence[Post], sends: Sequence[Post], tag: int) -> Requests:
        """Messages that are started again and again; the caller counts their bytes.

        Those with headers may be shorter than their room.
        """
        return self._transport.prepare(receives, sends, tag, exact=tag != CONTROL)

    def until(self, done: Callable[[], bool], missing: Missing, *, backs_off: bool = False) -> None:
        """As ``Waiter.until``."""
        self._waiter.until(done, missing, spin_s=MESSAGE_SPIN_S, backs_off=backs_off)

    def exchange(self, sends: Mapping[int, Array], receives: Mapping[int, Array], tag: int) -> None:
        """Sends to some ranks and receives from others at the same time."""
        self.is_direct |= tag == DIRECT
        incoming = [(peer, self.receive(into, peer, tag)) for peer, into in receives.items()]
        outgoing = [(peer, self.send(content, peer, tag)) for peer, content in sends.items()]
        for peer, pieces in incoming + outgoing:
            self.wait(pieces, peer)

    def wait(self, pieces: Sequence[Pending], peer: int) -> None:
        """Waits until all pieces to or from ``peer`` are done."""
        for piece in pieces:
            self.until(piece.done, lambda: [peer])

    def collect(self, value: Json) -> list[Json]:
        """The JSON values of all ranks, in rank order."""
        own = json.dumps(value).encode()
        size, rank = self._transport.size, self._transport.rank
        if size == 1:
            return [json.loads(own)]
        node = Node.of(rank, size, _TREE_BASE if self._transport.opens_connections else size)
        lengths = {other: np.empty(1, np.int64) for other in node.routes}
        self._pass_up(node, np.array([len(own)], np.int64), lengths)
        texts = {other: np.empty(int(length[0]), np.uint8) for other, length in lengths.items()}
        self._pass_up(node, np.frombuffer(own, np.uint8), texts)
        if node.parent is None:
            answer = b"[" + b",".join([own, *(text.tobytes() for text in texts.values())]) + b"]"
        else:
            answer = self._read(node.parent)
        self._write(answer, node.children)
        values: list[Json] = json.loads(answer)
        return values

    def _pass_up(self, node: Node, own: Array, descendants: Mapping[int, Array]) -> None:
        """Receives an array from each descendant, and sends the parent ``own`` and then these.

        Each is forwarded as soon as it arrives, in rank order. So the first array that is missing
        belongs to a rank that is late itself, and messages about the wait name that rank.
        """
        incoming = {
            rank: self.receive(into, node.routes[rank], CONTROL)
            for rank, into in descendants.items()
        }
        if node.parent is not None:
            self.exchange({node.parent: own}, {}, CONTROL)
        for rank, pieces in incoming.items():
            self.wait(pieces, rank)
            if node.parent is not None:
                self.exchange({node.parent: descendants[rank]}, {}, CONTROL)

    def _write(self, text: bytes, peers: Sequence[int]) -> None:
        for data in (np.array([len(text)], np.int64), np.frombuffer(text, np.uint8)):
            self.exchange(dict.fromkeys(peers, data), {}, CONTROL)

    def _read(self, peer: int) -> bytes:
        length = np.empty(1, np.int64)
        self.exchange({}, {peer: length}, CONTROL)
        text = np.empty(int(length[0]), np.uint8)
        self.exchange({}, {peer: text}, CONTROL)
        return text.tobytes()


def _pieces(content: Array) -> list[Array]:
    if content.size <= _PIECE_BYTES:
        return [content]
    return [content[i : i + _PIECE_BYTES] for i in range(0, content.size, _PIECE_BYTES)]
