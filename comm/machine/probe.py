"""Test connections between two hosts: whether they work, and how fast they are.

A client sends the server's token, and then asks for a number of bytes as often as it likes. Only
the standard library is needed, since the launcher sends this source to other hosts.
"""

from __future__ import annotations

import errno
import secrets
import socket
import threading
import time
from contextlib import suppress
from typing import NamedTuple

from .addresses import listen

# Several packets of any network.
_LARGE_BYTES = 1 << 15
_BLOCK = bytes(1 << 16)
# What tunnels usually leave of a packet, and the headers of IP and TCP.
_USUAL_MTUS, _HEADERS = (1500, 1420, 1380, 1280, 1200, 1000, 576), 40
_IP_MTU = 14
_SILENT_S = 30.0
# TCP needs the first of these times to reach its rate, which is measured in the second.
_SPEEDING_UP_S, _MEASURING_S = 1.5, 1.5
_PINGS = 5


class Server:
    """Answers the probes of other hosts, on all interfaces, until it is closed.

    Raises:
        OSError, ValueError: if it finds no port.
    """

    def __init__(self, ports: str | None) -> None:
        self._socket = listen("", ports)
        self._socket.setblocking(True)
        self.port: int = self._socket.getsockname()[1]
        self.token = secrets.token_hex(16)
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def close(self) -> None:
        # Closing alone would not wake the thread.
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        self._thread.join(1.0)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._socket.accept()
                threading.Thread(target=self._answer, args=(client,), daemon=True).start()

    def _answer(self, client: socket.socket) -> None:
        with suppress(OSError), client, client.makefile("rb") as requests:
            client.settimeout(_SILENT_S)
            if requests.read(len(self.token)) != self.token.encode():
                return
            # The client closes first, so that the port is free for the job at once.
            for request in iter(lambda: requests.read(8), b""):
                count = int.from_bytes(request, "big")
                while count:
                    count -= client.send(_BLOCK[:count])


class Route(NamedTuple):
    """The way from an address of this host to the server of another."""

    source: str
    address: str
    port: int
    token: str


class Fault(NamedTuple):
    """Why a route does not work.

    Attributes:
        kind: "dropped", "refused", "no route", "other host" or "mtu".
        words: what has happened.
        mtu: for the last kind, the largest usual size of packets that arrives.
    """

    kind: str
    words: str
    mtu: int = 0


def fault_of(route: Route, limit_s: float) -> Fault | None:
    """Tries a route with small and large packets; None if both arrive. Takes up to 1.5 limits."""
    end_s = time.monotonic() + limit_s
    try:
        with _connected(route, end_s) as line, suppress(socket.timeout):
            _fetch(line, _LARGE_BYTES, end_s)
            return None
    except socket.timeout:
        return Fault("dropped", f"no answer within {limit_s:g} s")
    except (EOFError, ConnectionResetError):
        return Fault("other host", "something else answers there")
    except OSError as error:
        kind = "refused" if error.errno == errno.ECONNREFUSED else "no route"
        return Fault(kind, str(error.strerror).lower())
    mtu = _largest_mtu(route, time.monotonic() + limit_s / 2)
    if not mtu:
        return Fault("dropped", "it connects, but no data arrives")
    # If the largest packets arrive now, the link was only busy.
    is_fine = mtu == _USUAL_MTUS[0]
    return None if is_fine else Fault("mtu", "small packets arrive, but large ones are lost", mtu)


def measure(route: Route) -> tuple[float, float, int]:
    """The round trip in seconds, the rate from the other host in bit/s, and the MTU.

    Raises:
        OSError, EOFError: if the route does not work.
    """
    end_s = time.monotonic() + _SILENT_S / 2
    with _connected(route, end_s) as line:
        pings = []
        for _ in range(_PINGS):
            begin_s = time.monotonic()
            _fetch(line, 1, end_s)
            pings.append(time.monotonic() - begin_s)
        line.sendall((1 << 50).to_bytes(8, "big"))
        _rate_for(line, _SPEEDING_UP_S)
        return min(pings), _rate_for(line, _MEASURING_S), line.getsockopt(socket.SOL_IP, _IP_MTU)


def _rate_for(line: socket.socket, seconds: float) -> float:
    begin_s, count = time.monotonic(), 0
    while time.monotonic() < begin_s + seconds:
        count += len(line.recv(1 << 20))
    return 8 * count / (time.monotonic() - begin_s)


def _largest_mtu(route: Route, end_s: float) -> int:
    """The largest usual size of packets that arrives; 0 if none does."""
    working = [0]

    def attempt(mtu: int) -> None:
        with suppress(OSError, EOFError), _connected(route, end_s, mtu) as line:
            _fetch(line, _LARGE_BYTES, end_s)
            working.append(mtu)

    threads = [threading.Thread(target=attempt, args=(mtu,)) for mtu in _USUAL_MTUS]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return max(working)


def _connected(route: Route, end_s: float, mtu: int = 0) -> socket.socket:
    """A connection on which the server has answered."""
    line = socket.socket()
    try:
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if mtu:
            line.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, mtu - _HEADERS)
        # Open MPI also chooses the address from which it connects.
        line.bind((route.source, 0))
        line.settimeout(max(end_s - time.monotonic(), 1e-3))
        line.connect((route.address, route.port))
        line.sendall(route.token.encode())
        _fetch(line, 1, end_s)
    except BaseException:
        line.close()
        raise
    return line


def _fetch(line: socket.socket, count: int, end_s: float) -> None:
    line.sendall(count.to_bytes(8, "big"))
    while count:
        line.settimeout(max(end_s - time.monotonic(), 1e-3))
        data = line.recv(count)
        if not data or any(data):
            raise EOFError
        count -= len(data)
