"""``Client``: uses a store that may fail. It repeats calls, checks objects, and counts bytes.

An object other than an entry of the log consists of the CRC-32 of its key and of the rest, the
length of a JSON header, that header, and a payload.
"""

from __future__ import annotations

import secrets
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import islice
from zlib import crc32

from localsgd.comm.support.log import log
from localsgd.sites.stores import Store

# A key, a payload and a header.
type Object = tuple[str, bytes, bytes]
_MOST_JSON_BYTES = 16 << 20
_FRONT = struct.Struct("<II")
_RACERS = 4
# A slower transfer fills the link by itself, and several of them would delay ``on_transfer``.
_QUICK_S = 2.0


class Damaged(ValueError):
    """An object in the store is missing, truncated or invalid."""


def _side_by_side[Item, T](call: Callable[[Item], T], items: Sequence[Item]) -> list[T]:
    """As ``map``, in daemon threads: those of a pool would keep a job from ending on a signal."""

    def run(item: Item, future: Future[T]) -> None:
        try:
            future.set_result(call(item))
        except BaseException as error:
            future.set_exception(error)

    if len(items) == 1:
        return [call(items[0])]
    futures = [Future[T]() for _ in items]
    for pair in zip(items, futures, strict=True):
        threading.Thread(target=run, args=pair, name="localsgd-transfer", daemon=True).start()
    for future in futures:
        future.exception()
    return [future.result() for future in futures]


class Client:
    """The connection of one site or command to a store.

    Attributes:
        outage_s: how long calls are repeated; short at first, so that a wrong address is reported.
        stopped: set it to end the repetitions.
        sent, received: bytes so far.
        width: the most transfers at a time.
        on_transfer: gets the seconds, and the bytes sent and received, of some calls of ``each``.
    """

    def __init__(self, store: Store) -> None:
        self.store, self.outage_s, self.stopped = store, 3.0, threading.Event()
        self.sleep: Callable[[float], object] = self.stopped.wait
        self.now: Callable[[], float] = time.monotonic
        self.on_transfer: Callable[[float, int, int], None] = lambda *_: None
        self.sent, self.received, self.width = 0, 0, 4
        self._calls: dict[int, tuple[str, float]] = {}
        self._lock = threading.Lock()

    @property
    def pending(self) -> tuple[str, float] | None:
        """What the oldest open call does, and when its first attempt began."""
        return next(iter(self._calls.copy().values()), None)

    def _count(self, *, sent: int = 0, received: int = 0) -> None:
        with self._lock:
            self.sent, self.received = self.sent + sent, self.received + received

    def each[Item, T](self, call: Callable[[Item], T], items: Iterable[Item]) -> Iterator[T]:
        """As ``map``, for calls that transfer an object: side by side if they are quick."""
        rest, width = iter(items), 1
        while batch := [*islice(rest, width)]:
            begin, sent, received = self.now(), self.sent, self.received
            results = _side_by_side(call, batch)
            took_s = self.now() - begin
            self.on_transfer(took_s, self.sent - sent, self.received - received)
            width = self.width if took_s < _QUICK_S * len(batch) else 1
            yield from results

    def _repeated[T](self, action: str, call: Callable[[], T]) -> T:
        self._calls[threading.get_ident()] = action, time.monotonic()
        try:
            return self._until_answered(action, call)
        finally:
            del self._calls[threading.get_ident()]

    def _until_answered[T](self, action: str, call: Callable[[], T]) -> T:
        waited_s, pause_s = 0.0, 0.05
        while True:
            begin_s = time.monotonic()
            try:
                return call()
            except OSError as error:
                before_s, waited_s = waited_s, waited_s + time.monotonic() - begin_s
                words = f"cannot {action} {self.store}: {error}"
                if waited_s >= self.outage_s or self.stopped.is_set():
                    raise OSError(words) from None
                if before_s < 5 <= waited_s + pause_s:
                    log.warning(f"{words}; trying again for {self.outage_s / 60:.0f} minutes")
            self.sleep(pause_s)
            waited_s, pause_s = waited_s + pause_s, min(2 * pause_s, 15.0)

    def get[T](self, key: str, parse: Callable[[bytes], T], size: int = 0) -> T | None:
        """What ``parse`` makes of an object of JSON and ``size`` bytes; None if it is missing."""

        def attempt() -> T | None:
            data = self._repeated("read", lambda: self.store.get(key, size + _MOST_JSON_BYTES))
            self._count(received=len(data or b""))
            return None if data is None else parse(data)

        # A download may be damaged while the object is intact.
        for _ in range(3):
            with suppress(Damaged):
                return attempt()
        return attempt()

    def create(self, key: str, data: bytes) -> bool:
        """Creates an object unless it exists; returns whether it has this data now."""

        def attempt() -> bool:
            if self.store.create(key, data):
                return True
            # The answer to an earlier attempt may have been lost. S3 also refuses a write that
            # conflicts with another request, even if that creates nothing.
            found = self.store.get(key, len(data))
            if found is None:
                raise OSError(f"{key} was refused, but does not exist")
            self._count(received=len(found))
            return found == data

        self._count(sent=len(data))
        return self._repeated("write to", attempt)

    def keys(self, folder: str) -> list[str]:
        """As ``Store.keys``, sorted."""
        return sorted(self._repeated("list", lambda: self.store.keys(folder)))

    def delete(self, keys: Sequence[str]) -> None:
        """As ``Store.delete``."""
        self._repeated("delete in", lambda: self.store.delete(keys))

    def write(self, key: str, payload: bytes, header: bytes = b"") -> bool:
        """As ``create``, with a checksum, under a key that no other site of the run uses."""
        # Codecs need aligned payloads.
        header += b" " * (-len(header) % 8)
        checksum = crc32(payload, crc32(header, crc32(key.encode())))
        return self.create(key, b"".join([_FRONT.pack(checksum, len(header)), header, payload]))

    def write_all(self, objects: Iterable[Object]) -> bool:
        """Writes objects until one exists with other data; returns whether none did."""
        return all(self.each(lambda it: self.write(*it), objects))

    def read(self, key: str, size: int) -> tuple[bytes, memoryview] | None:
        """The header and the payload of an object; None if it does not exist.

        Raises:
            Damaged: unless the checksum is right, and the payload is empty or has ``size`` bytes.
        """

        def parse(data: bytes) -> tuple[bytes, memoryview]:
            if len(data) >= _FRONT.size:
                (checksum, end), rest = _FRONT.unpack_from(data), memoryview(data)[_FRONT.size :]
                if len(rest) - end in (0, size) and crc32(rest, crc32(key.encode())) == checksum:
                    return bytes(rest[:end]), rest[end:]
            raise Damaged(f"{key} is truncated or damaged")

        return self.get(key, parse, size)

    def require(self, key: str, size: int) -> tuple[bytes, memoryview]:
        """As ``read``, but raises ``Damaged`` for a missing object or payload."""
        found = self.read(key, size)
        if found is None or len(found[1]) != size:
            raise Damaged(f"{key} is missing")
        return found

    def probe(self, *, race: bool) -> None:
        """Raises unless the store can be written, and lets only one writer create an object."""
        key = f"probes/{secrets.token_hex(8)}"
        contents = [bytes([number]) * 4096 for number in range(_RACERS if race else 2)]
        create = partial(self.create, key)
        won = sum(_side_by_side(create, contents) if race else map(create, contents))
        self.delete([key])
        if won != 1:
            raise ValueError(
                f"a store must let only one writer create an object, got {won} in {self.store}: "
                "use one that supports conditional writes (If-None-Match)"
            )
