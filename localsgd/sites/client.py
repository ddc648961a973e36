"""``Client``: uses a store that may fail. It repeats calls, checks objects, and counts bytes.

An object other than an entry of the log consists of the CRC-32 of its key and of the rest, the
length of a JSON header, that header, and a payload.
"""

from __future__ import annotations

import secrets
import struct
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar
from zlib import crc32

from localsgd.comm.log import log
from localsgd.sites.stores import Store

T = TypeVar("T")
_MOST_JSON_BYTES = 16 << 20
_FRONT = struct.Struct("<II")
_RACERS = 4


class Damaged(ValueError):
    """An object in the store is missing, truncated or invalid."""


class Client:
    """The connection of one site or command to a store.

    Attributes:
        outage_s: how long calls are repeated; short at first, so that a wrong address is reported.
        stopped: set it to end the repetitions.
        sent, received: bytes so far.
        pending: what the current call does, and when it began; None between calls.
    """

    def __init__(self, store: Store) -> None:
        self.store, self.outage_s, self.stopped = store, 3.0, threading.Event()
        self.sleep: Callable[[float], object] = self.stopped.wait
        self.sent = self.received = 0
        self.pending: tuple[str, float] | None = None

    def _repeated(self, action: str, call: Callable[[], T]) -> T:
        waited_s, pause_s = 0.0, 0.05
        while True:
            self.pending = _, begin_s = action, time.monotonic()
            try:
                return call()
            except OSError as error:
                before_s, waited_s = waited_s, waited_s + time.monotonic() - begin_s
                words = f"cannot {action} {self.store}: {error}"
                if waited_s >= self.outage_s or self.stopped.is_set():
                    raise OSError(words) from None
                if before_s < 5 <= waited_s + pause_s:
                    log.warning(f"{words}; trying again for {self.outage_s / 60:.0f} minutes")
            finally:
                self.pending = None
            self.sleep(pause_s)
            waited_s, pause_s = waited_s + pause_s, min(2 * pause_s, 15.0)

    def get(self, key: str, parse: Callable[[bytes], T], size: int = 0) -> T | None:
        """What ``parse`` makes of an object of JSON and ``size`` bytes; None if it is missing."""

        def attempt() -> T | None:
            data = self._repeated("read", lambda: self.store.get(key, size + _MOST_JSON_BYTES))
            self.received += len(data or b"")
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
            self.received += len(found)
            return found == data

        self.sent += len(data)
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
        with ThreadPoolExecutor(_RACERS) as pool:
            contents = [bytes([number]) * 4096 for number in range(_RACERS if race else 2)]
            won = sum((pool.map if race else map)(self.create, [key] * len(contents), contents))
        self.delete([key])
        if won != 1:
            raise ValueError(
                f"a store must let only one writer create an object, got {won} in {self.store}: "
                "use one that supports conditional writes (If-None-Match)"
            )
