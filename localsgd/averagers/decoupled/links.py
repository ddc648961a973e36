"""Connections to workers on other hosts: over TCP, or simulated.

TCP connections are served by a thread that no step waits for. Of two workers the one with the
higher number connects, and again whenever the connection breaks.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np

from localsgd.averagers.decoupled.admission import Admission
from localsgd.averagers.decoupled.frames import LONGEST_HEAD, FrameError, decode, encode, receive
from localsgd.averagers.decoupled.handshake import TIMEOUT_S, Secret, accept, close, connect
from localsgd.averagers.decoupled.invitation import Endpoint
from localsgd.averagers.decoupled.mirror import Mirror
from localsgd.averagers.decoupled.roster import GONE
from localsgd.comm import RankFailure
from localsgd.comm.communicator import Array, Arrival
from localsgd.comm.support.log import log
from localsgd.comm.transports import ThreadTransport

# The tag of simulated messages.
_TAG = 0
# The time between two signs of life; the pause between two attempts to connect; and the time for
# the last messages.
_BEAT_S, _TRY_AGAIN_S, _LAST_WORDS_S = 0.25, 0.25, 2.0
# In this time, a worker that joined later may connect again, for example from another network.
_RECONNECT_S = 3.0
# The maximum number of connections that have not yet proved to belong to this job, in addition to
# one for each original worker, since all connect at the start.
_MOST_STRANGERS = 64
# The errors of a connection that is interrupted or does not belong to this job.
_BROKEN = (OSError, EOFError, asyncio.TimeoutError, FrameError)
_END = encode({"kind": "end"})


class Links:
    """One worker's connections; there are none if all workers are on one host."""

    def start(self) -> None:
        """Opens the connections."""

    def look(self) -> bool:
        """Serves the connections if no thread does; returns whether that is so."""
        return False

    def stop(self) -> None:
        """Closes the connections after the last messages."""


class SimulatedLinks(Links):
    """Connections between simulated workers, with virtual travel times.

    Messages are those of the workers' group. The background checks of a worker also serve its
    connections. As in other links there is no queue: the newest data is sent once everything before
    has arrived. A lost worker is noticed at once, also on other hosts.
    """

    def __init__(self, mirror: Mirror, transport: ThreadTransport, longest_body: int) -> None:
        """``transport`` is used only here; ``longest_body`` is the most bytes of a message."""
        self._mirror, self._roster, self._transport = mirror, mirror.roster, transport
        # The workers for which there may be new data, and whether the last message to each has
        # arrived.
        self._wanting = set[int]()
        self._has_arrived = dict[int, Callable[[], bool]]()
        self._coming = dict[int, tuple[Array, Arrival]]()
        for worker in mirror.peers:
            room = np.empty(2 * LONGEST_HEAD + longest_body, np.uint8)
            self._coming[worker] = room, transport.receive(room, worker, _TAG, exact=False)
        # The lost workers that each has reported. It takes over their fragments after that.
        self._told = dict[int, list[int]]()
        mirror.wake = self.wake

    def start(self) -> None:
        self.wake()

    def stop(self) -> None:
        self.wake()
        self.look()
        # The mirror and this object refer to each other.
        self._mirror.wake = lambda: None

    def wake(self) -> None:
        self._wanting = {*self._mirror.peers}

    def look(self) -> bool:
        roster = self._roster
        for worker in roster.founders:
            if worker in self._mirror.peers:
                self._take_from(worker)
            try:
                self._transport.check([worker])
                # A worker that only computes sends nothing, but is alive.
                roster.hear(worker)
            except RankFailure:
                roster.lose(worker, "it has ended")
        for worker in sorted(self._wanting):
            if worker not in self._has_arrived or self._has_arrived[worker]():
                self._wanting.discard(worker)
                for message in self._mirror.messages_for(worker):
                    sent = self._transport.send(np.frombuffer(message, np.uint8), worker, _TAG)
                    self._has_arrived[worker] = sent.has_arrived
        return True

    def _take_from(self, worker: int) -> None:
        room, arrival = self._coming[worker]
        while arrival.done():
            head, body = decode(room[: arrival.nbytes].tobytes())
            arrival = self._transport.receive(room, worker, _TAG, exact=False)
            self._coming[worker] = room, arrival
            self._mirror.take(worker, head, body)
            if "lost" in head and head["lost"] != self._told.get(worker, []):
                self._told[worker] = head["lost"]
                self.wake()


class TcpLinks(Links):
    """One worker's TCP connections."""

    def __init__(
        self,
        mirror: Mirror,
        secret: Secret,
        listener: socket.socket | None,
        admission: Admission | None = None,
    ) -> None:
        """Without ``listener`` none connects to this worker; without ``admission`` none joins."""
        self._mirror, self._roster, self._secret = mirror, mirror.roster, secret
        self._listener, self._admission = listener, admission
        self._seeking: list[asyncio.Task[None]] = []
        self._strangers: dict[socket.socket, asyncio.Task[None]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._news: dict[int, asyncio.Event] = {}
        self._connected: dict[int, asyncio.Task[None]] = {}
        self._stopped = False
        mirror.wake, mirror.heard_of = self.wake, self._start_seeking
        self._thread = threading.Thread(target=self._run, name="localsgd-links", daemon=True)

    def start(self) -> None:
        """Serves the connections until ``stop``."""
        self._thread.start()

    def stop(self) -> None:
        """Closes the connections after the last messages; returns at once."""
        self._stopped = True
        self.wake()

    def end(self) -> None:
        """Closes the connections at the end of the process, and waits for the last messages."""
        self._roster.page[GONE] = 1
        self.stop()
        if self._thread.is_alive():
            self._thread.join(2 * _LAST_WORDS_S)

    def wake(self) -> None:
        """Looks for something to send; from any thread."""
        # The loop may have ended.
        with suppress(RuntimeError):
            if self._loop is not None:
                self._loop.call_soon_threadsafe(self._wake_all)

    def _wake_all(self) -> None:
        for news in self._news.values():
            news.set()

    def _run(self) -> None:
        try:
            asyncio.run(self._serve())
        finally:
            # The mirror and canceled tasks refer to this object, and must not keep the fragments.
            del self._mirror, self._admission

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        for worker in self._mirror.endpoints.keys() & self._mirror.peers.keys():
            self._start_seeking(worker)
        while not self._stopped:
            if self._listener is not None:
                self._loop.add_reader(self._listener, self._accept, self._listener)
            await asyncio.sleep(_BEAT_S)
        if self._listener is not None:
            self._loop.remove_reader(self._listener)
            self._listener.close()
        # Each connection sends its last messages itself; the rest is canceled.
        if self._connected:
            await asyncio.wait([*self._connected.values()], timeout=_LAST_WORDS_S)

    def _start_seeking(self, worker: int) -> None:
        """Connects to a worker, unless that one connects."""
        if self._roster.seeks(worker):
            endpoint = self._mirror.endpoints[worker]
            self._seeking.append(asyncio.ensure_future(self._seek(worker, endpoint)))

    async def _seek(self, worker: int, endpoint: Endpoint) -> None:
        """Connects to a worker, again after each interruption."""
        roster = self._roster
        while not self._stopped:
            refused = 0
            for address in endpoint.addresses:
                try:
                    await self._connect(worker, address, endpoint.port)
                except ConnectionRefusedError:
                    refused += 1
                except _BROKEN:
                    pass
            # Original workers wait until it is certain that the other one is lost.
            if refused == len(endpoint.addresses) and roster.me not in roster.founders:
                roster.lose(worker, "its address does not answer")
                return
            await asyncio.sleep(_TRY_AGAIN_S)

    async def _connect(self, worker: int, address: str, port: int) -> None:
        roster = self._roster
        reader, writer = await connect(address, port, self._secret)
        try:
            hello = {"kind": "hello", "from": roster.me, "to": worker}
            if roster.me in roster.replacements:
                hello["endpoint"] = self._mirror.endpoints[roster.me]
            writer.write(encode(hello))
            head, _ = await asyncio.wait_for(receive(reader, lambda _: 0), TIMEOUT_S)
            if head["kind"] == "welcome":
                await self._keep(worker, reader, writer)
        finally:
            await close(writer)

    def _accept(self, listener: socket.socket) -> None:
        """Accepts new connections. If too many have not proved themselves, the oldest is closed."""
        while True:
            try:
                wire, _ = listener.accept()
            except BlockingIOError:
                return
            except OSError:
                # For example, this process has no file descriptor left: try again at the next beat.
                asyncio.get_running_loop().remove_reader(listener)
                return
            wire.setblocking(False)
            self._strangers[wire] = asyncio.create_task(self._welcome(wire))
            if len(self._strangers) > _MOST_STRANGERS + len(self._roster.founders):
                first = self._strangers.pop(next(iter(self._strangers)))
                # The task must have started, or it would not close the connection.
                asyncio.get_running_loop().call_soon(first.cancel)

    async def _welcome(self, wire: socket.socket) -> None:
        """Serves one connection; closes it if the other side does not know the secret."""
        try:
            reader, writer = await accept(wire, self._secret)
        except _BROKEN:
            return
        finally:
            self._strangers.pop(wire, None)
        try:
            with suppress(*_BROKEN):
                head, _ = await asyncio.wait_for(receive(reader, lambda _: 0), TIMEOUT_S)
                if head["kind"] == "join" and self._admission is not None:
                    writer.write(encode(self._admission.answer(head)))
                    await writer.drain()
                elif (worker := self._who(head)) is not None:
                    writer.write(encode({"kind": "welcome"}))
                    await self._keep(worker, reader, writer)
        finally:
            await close(writer)

    def _who(self, head: Mapping[str, Any]) -> int | None:
        """The worker that has sent this greeting, possibly a new one; None if it is invalid."""
        worker, mirror = head.get("from"), self._mirror
        if head["kind"] != "hello" or head.get("to") != self._roster.me or type(worker) is not int:
            return None
        if worker not in mirror.peers:
            if self._admission is None or not self._admission.may_be(worker):
                return None
            endpoint = head.get("endpoint")
            try:
                mirror.add(worker, None if endpoint is None else Endpoint.of(endpoint))
            except (TypeError, ValueError):
                return None
        return worker

    async def _keep(
        self, worker: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Sends and receives until the connection breaks; a newer one replaces it."""
        before = self._connected.get(worker)
        if before is not None:
            before.cancel()
        task = asyncio.ensure_future(self._exchange(worker, reader, writer))
        self._connected[worker] = task
        try:
            await task
        finally:
            task.cancel()

    async def _exchange(
        self, worker: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._news[worker] = asyncio.Event()
        self._mirror.peers[worker].sent.clear()
        sending = asyncio.ensure_future(self._send(worker, writer))
        receiving = asyncio.ensure_future(self._receive(worker, reader))
        try:
            await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
            if sending.done():
                # The other worker may have sent more. It closes the connection when it has received
                # everything.
                await asyncio.wait([receiving], timeout=_LAST_WORDS_S)
        finally:
            for task in (sending, receiving):
                task.cancel()
            found = await asyncio.gather(sending, receiving, return_exceptions=True)
        for error in found:
            if isinstance(error, Exception) and not isinstance(error, (OSError, EOFError)):
                who = f"{self._roster.kind} {worker}"
                text = f"the connection to {who} is broken: {error}"
                log.warning(text)
        roster = self._roster
        if worker in roster.founders or self._stopped:
            return
        if roster.pages[worker][GONE]:
            roster.lose(worker, "it has ended")
        elif not roster.seeks(worker):
            # A new connection cancels this task.
            await asyncio.sleep(_RECONNECT_S)
            roster.lose(worker, "its connection is broken")

    async def _send(self, worker: int, writer: asyncio.StreamWriter) -> None:
        """Sends new data until this worker stops."""
        news, stopped = self._news[worker], False
        while not stopped:
            news.clear()
            stopped = self._stopped
            for message in self._mirror.messages_for(worker):
                writer.write(message)
                await writer.drain()
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(news.wait(), 0 if stopped else _BEAT_S)
        writer.write(_END)
        await writer.drain()

    async def _receive(self, worker: int, reader: asyncio.StreamReader) -> None:
        """Handles messages until the other worker stops."""
        roster, mirror = self._roster, self._mirror

        def nbytes_of(head: Mapping[str, Any]) -> int:
            return 0 if head["kind"] == "end" else mirror.nbytes_of(head)

        while True:
            head, body = await receive(reader, nbytes_of, lambda: roster.hear(worker))
            if head["kind"] == "end":
                return
            mirror.take(worker, head, body)
            # Others may be waiting for this merge.
            if head["kind"] == "merge":
                self._wake_all()
