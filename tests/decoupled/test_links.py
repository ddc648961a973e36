"""TCP connections between workers: who gets one, and that last messages arrive."""

from __future__ import annotations

import hmac
import random
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from queue import Empty, Queue
from typing import Any

import numpy as np
import pytest

from localsgd.averagers.decoupled import handshake
from localsgd.averagers.decoupled import links as connections
from localsgd.averagers.decoupled.frames import encode
from localsgd.averagers.decoupled.handshake import Secret, release
from localsgd.averagers.decoupled.invitation import Endpoint
from localsgd.averagers.decoupled.links import TcpLinks
from localsgd.averagers.decoupled.mirror import Peer
from localsgd.comm.machine.addresses import listen
from support.watchdog import WAIT_S

KEY = "the key"
# More than a connection holds while nobody reads.
MUCH = encode({"kind": "copy"}, [np.zeros(6_000_000, np.uint8)])
LAST, END = encode({"kind": "page"}), encode({"kind": "end"})


class Talking:
    """A worker's mirror that sends the same each time, and its roster; it takes whatever comes."""

    me, founders, replacements = 1, (0, 1), ()

    def __init__(self, endpoint: Endpoint, *messages: bytes) -> None:
        self.peers, self.endpoints, self._messages = {0: Peer()}, {0: endpoint}, messages
        self.roster = self

    def seeks(self, worker: int) -> bool:
        return True

    def messages_for(self, worker: int) -> Iterable[bytes]:
        return self._messages

    def nbytes_of(self, head: Mapping[str, Any]) -> int:
        return 0

    def hear(self, worker: int) -> None:
        pass

    def take(self, worker: int, head: Mapping[str, Any], body: bytearray) -> None:
        pass


def greeting(version: str = "") -> bytes:
    """As the protocol has it: name, release, challenge."""
    return struct.pack("<8s32s32s", b"localsgd", (version or release()).encode(), bytes(range(32)))


def proof(key: str, side: bytes, greetings: bytes) -> bytes:
    return hmac.digest(key.encode(), side + greetings, "sha256")


def read(wire: socket.socket, count: int) -> bytes:
    found = b""
    while len(found) < count:
        piece = wire.recv(count - len(found))
        if not piece:
            break
        found += piece
    return found


@contextmanager
def linked(*messages: bytes) -> Iterator[tuple[TcpLinks, socket.socket, int]]:
    """Worker 1's links, which send that; worker 0's end of theirs; and worker 1's port."""
    here, own = listen("127.0.0.1"), listen("127.0.0.1")
    here.setblocking(True)
    here.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
    asked: Any = Talking(Endpoint(["127.0.0.1"], here.getsockname()[1]), *messages)
    links = TcpLinks(asked, Secret(KEY), own)
    links.start()
    wire, _ = here.accept()
    wire.settimeout(WAIT_S)
    with here, wire:
        wire.sendall(greeting())
        greetings = read(wire, 72) + greeting()
        assert read(wire, 32) == proof(KEY, b"connecting", greetings)
        wire.sendall(proof(KEY, b"accepting", greetings) + encode({"kind": "welcome"}))
        hello = encode({"kind": "hello", "from": 1, "to": 0})
        assert read(wire, len(hello)) == hello
        yield links, wire, own.getsockname()[1]
        links.stop()


def heard_on(wire: socket.socket) -> bytearray:
    """All until the end, which this side answers by closing, as workers do."""
    heard = bytearray()
    while not heard.endswith(END) and (piece := wire.recv(1 << 20)):
        heard += piece
    return heard


@pytest.mark.long
def test_last_words_are_heard_though_who_reads_them_is_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Worker 0 reads nothing until worker 1 has stopped listening."""
    monkeypatch.setattr(connections, "_LAST_WORDS_S", WAIT_S)
    with linked(MUCH, LAST) as (links, wire, port):
        links.stop()
        while listens(port):
            pass
        assert heard_on(wire).endswith(LAST + END)


@pytest.mark.long
def test_last_words_are_heard_though_the_other_still_talks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "_LAST_WORDS_S", WAIT_S)
    with linked(LAST) as (links, wire, port):
        links.stop()
        while listens(port):
            pass
        for _ in range(10_000):
            wire.sendall(LAST)
        assert heard_on(wire).endswith(LAST + END)


def listens(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def test_only_a_worker_that_knows_the_key_and_runs_this_release_is_served() -> None:
    """Nobody else is sent an HMAC; and one that was sent before, or comes back, proves nothing."""
    hello = encode({"kind": "hello", "from": 0, "to": 1})

    def answer_to(key: str, side: bytes = b"connecting", version: str = "") -> bytes:
        with socket.create_connection(("127.0.0.1", port)) as other:
            other.settimeout(WAIT_S)
            own = greeting(version)
            other.sendall(own)
            greetings = own + read(other, 72)
            other.sendall(proof(key, side, greetings) + hello)
            expected = proof(KEY, b"accepting", greetings)
            with suppress(ConnectionResetError):
                found = read(other, 32)
                return b"served" if found == expected and other.recv(1) else found
            return b""

    with linked(LAST) as (_, _, port):
        assert answer_to(KEY) == b"served"
        assert answer_to("an old key") == answer_to(KEY, b"accepting") == b""
        assert answer_to(KEY, version="0.0.1") == b""


@pytest.mark.long
def test_a_joined_worker_may_connect_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, a laptop that changes to another network; it is lost if it stays away."""
    monkeypatch.setattr(connections, "_RECONNECT_S", 0.5)
    lost = Queue[str]()

    def connect_as_worker_2(port: int) -> socket.socket:
        wire = socket.create_connection(("127.0.0.1", port))
        wire.settimeout(WAIT_S)
        wire.sendall(greeting())
        wire.sendall(proof(KEY, b"connecting", greeting() + read(wire, 72)))
        wire.sendall(encode({"kind": "hello", "from": 2, "to": 1}))
        assert read(wire, 32 + len(LAST))
        return wire

    with linked(LAST) as (links, _, port):
        mirror: Any = links._mirror
        mirror.peers[2], mirror.pages = Peer(), {2: np.zeros(8, np.int64)}
        mirror.seeks, mirror.lose = {0}.__contains__, lambda worker, why: lost.put(why)
        connect_as_worker_2(port).close()
        with connect_as_worker_2(port), pytest.raises(Empty):
            lost.get(timeout=1.0)
        assert lost.get(timeout=WAIT_S) == "its connection is broken"


def test_strangers_neither_delay_a_worker_nor_take_memory_nor_print_anything(
    capfd: pytest.CaptureFixture[str],
) -> None:
    """200 silent connections, and 200 that send random bytes, some after a valid start."""
    random_, starts = random.Random(7), (b"", greeting(), greeting() + bytes(32), LAST)
    with linked(LAST) as (_, wire, port), ExitStack() as opened:
        silent = [
            opened.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(200)
        ]
        for _ in range(200):
            with socket.create_connection(("127.0.0.1", port)) as other, suppress(OSError):
                other.sendall(random_.choice(starts) + random_.randbytes(random_.randrange(4000)))
        # It is dropped for the later ones, long before its time is over.
        silent[0].settimeout(handshake.TIMEOUT_S / 2)
        assert len(read(silent[0], 73)) < 73
        for _ in range(3):
            assert read(wire, len(LAST)) == LAST
    assert capfd.readouterr() == ("", "")
