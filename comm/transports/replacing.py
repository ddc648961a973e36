"""Starts MPI processes in a running job, which then join all others.

A rank starts a process with MPI's spawn, in a thread, so that no rank waits for it. The new process
uses the connection to that rank to send its offer and get an answer. It joins when its communicator
and that of the group are merged over this connection.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import numpy as np

from ..communicator import Json
from ..errors import MismatchError, RankFailure
from ..support.log import log
from .calling import FOLDER
from .mpi_library import MPI
from .parent import PARENT, with_parent

_OFFER, _ANSWER, _FACTS, _DISMISSAL, _BRIDGE, _END = range(1, 7)
_NAP_S, _LOOK_EVERY_S = 1e-3, 0.05
# How long a rank that ends waits for a process that it is just starting, and which would wait for
# it.
_START_S = 60.0
# The variable with the number of the process that has started this one.
_STARTER = "LOCALSGD_STARTER"


class _Line:
    """JSON messages between a rank and a process that it has started."""

    def __init__(self, comm: MPI.Intercomm) -> None:
        self.comm = comm
        comm.Set_errhandler(MPI.ERRORS_RETURN)
        self._sent: list[MPI.Request] = []

    def send(self, value: Json, tag: int) -> MPI.Request:
        data = np.frombuffer(json.dumps(value).encode(), np.uint8)
        request = self.comm.Issend([data, MPI.BYTE], 0, tag)
        self._sent.append(request)
        return request

    def send_and_wait(self, value: Json, tag: int) -> None:
        """Sends a message, and waits for up to a second until it is received."""
        request, deadline = self.send(value, tag), time.monotonic() + 1
        while not _is_done(request) and time.monotonic() < deadline:
            time.sleep(_NAP_S)

    def received(self, tag: int) -> list[Json]:
        """The next message with this tag, in a list, or an empty list.

        Raises:
            MPI.Exception: if the other process is dead.
        """
        status = MPI.Status()
        message = self.comm.Improbe(source=0, tag=tag, status=status)
        if message is None:
            return []
        data = np.empty(status.Get_count(MPI.BYTE), np.uint8)
        message.Recv([data, MPI.BYTE])
        return [json.loads(data.tobytes())]

    def is_dead(self) -> bool:
        """Whether the other process is dead; Open MPI would crash when sending to it."""
        try:
            self.comm.Iprobe(source=0, tag=_DISMISSAL)
        except MPI.Exception:
            return True
        return False


class Summons:
    """The processes that this one has started, until each has joined or ended."""

    def __init__(self) -> None:
        self._lines: dict[int, _Line] = {}
        self._offers: dict[int, Json] = {}
        self._number, self._wanted = 0, 0
        # The second is held while a process starts.
        self._lock, self._starting = threading.Lock(), threading.Lock()

    @property
    def expected(self) -> int:
        """The number of processes that may still join."""
        for ticket, line in list(self._lines.items()):
            if line.is_dead() or line.received(_END):
                self._forget(ticket)
        with self._lock:
            return self._wanted + len(self._lines)

    def start(self, count: int) -> None:
        """Starts processes in the background, one after the other."""
        with self._lock:
            self._wanted += count
        for _ in range(count):
            threading.Thread(target=self._start_one, daemon=True).start()

    def offers(self) -> Sequence[tuple[int, Json]]:
        """The tickets and offers of the processes that are waiting."""
        for ticket, line in list(self._lines.items()):
            try:
                for offer in line.received(_OFFER):
                    self._offers[ticket] = offer
            except MPI.Exception:
                self._forget(ticket)
        return list(self._offers.items())

    def answer(self, ticket: int, refused: str) -> None:
        """Lets a process join, or refuses it with a reason."""
        if not self._lines[ticket].is_dead():
            self._lines[ticket].send(refused, _ANSWER)
        if refused:
            self._forget(ticket)

    def bridge(self, ticket: int) -> MPI.Intracomm:
        """A communicator of this process and the new one. Collective between the two."""
        return MPI.Intracomm(self._lines[ticket].comm.Merge(high=False))

    def admit(self, ticket: int, facts: Json) -> None:
        """Tells a process that it has joined."""
        if not self._lines[ticket].is_dead():
            self._lines[ticket].send(facts, _FACTS)
        self._forget(ticket)

    def dismiss(self) -> None:
        """Ends the processes that have not joined, when this process ends."""
        with self._lock:
            self._wanted = 0
        self._starting.acquire(timeout=_START_S)
        for line in self._lines.values():
            if not line.is_dead():
                line.send_and_wait("", _DISMISSAL)

    def _start_one(self) -> None:
        with self._starting:
            if not self._wanted:
                return
            try:
                line = _Line(_spawn())
            except MPI.Exception as error:
                log.warning(f"a worker could not be started: {error}")
                with self._lock:
                    self._wanted = 0
                return
            with self._lock:
                self._number += 1
                self._lines[self._number] = line
                self._wanted = max(0, self._wanted - 1)

    def _forget(self, ticket: int) -> None:
        # Kept, since messages on this connection may not have arrived yet.
        _OVER.append(self._lines.pop(ticket))
        self._offers.pop(ticket, None)


_OVER: list[_Line] = []
SUMMONS = Summons()


class Waiting:
    """The side of a process that was started to join others; ``WAITING`` has it in that process."""

    def __init__(self, parent: MPI.Intercomm, vanish: Callable[[], NoReturn]) -> None:
        """Ends this process by ``vanish`` when the others end or do not need it."""
        self._line, self._vanish = _Line(parent), vanish
        self._is_over = threading.Event()
        _show_begun()
        threading.Thread(target=self._watch, daemon=True).start()

    def join(self, offer: Json) -> tuple[MPI.Intracomm, Json]:
        """Returns a communicator with all others, and the facts that they send.

        Raises:
            MismatchError: if they refuse this process.
            RankFailure: if joining fails.
        """
        self._line.send(offer, _OFFER)
        refused = self._wait(_ANSWER)
        if refused:
            self._is_over.set()
            raise MismatchError(f"the others refuse this worker: {refused}")
        try:
            bridge = MPI.Intracomm(self._line.comm.Merge(high=True))
            comm = joined(MPI.COMM_SELF, bridge, 0)
            facts = self._wait(_FACTS)
        except MPI.Exception as error:
            raise RankFailure(
                f"the workers that this one wanted to join have failed: {error}", []
            ) from None
        self._is_over.set()
        return comm, facts

    def end(self) -> None:
        """Tells the others that this process ends, if it has not joined yet."""
        if not self._is_over.is_set() and not self._line.is_dead():
            self._line.send_and_wait("", _END)

    def _wait(self, tag: int) -> Any:
        while True:
            found = self._line.received(tag)
            if found:
                return found[0]
            time.sleep(_NAP_S)

    def _watch(self) -> None:
        while not self._is_over.wait(_LOOK_EVERY_S):
            try:
                is_over = self._line.is_dead() or bool(self._line.received(_DISMISSAL))
            except MPI.Exception:
                is_over = True
            if is_over and not self._is_over.is_set():
                self._vanish()


WAITING: list[Waiting] = []


def joined(comm: MPI.Intracomm, bridge: MPI.Intracomm, leader: int) -> MPI.Intracomm:
    """Merges ``comm`` with the processes on the other side of the bridge. Collective.

    Args:
        bridge: a communicator of the first processes of both sides; only used there.
        leader: the rank of the other side in it; 1 on the side whose processes come first.
    """
    both = comm.Create_intercomm(0, bridge, leader, _BRIDGE)
    return MPI.Intracomm(both.Merge(high=leader == 0))


def _show_begun() -> None:
    """Tells the launcher that MPI has started in this process.

    Before that, MPI waits for the starter, and the launcher ends this process if the starter dies.
    From now on it checks that itself.
    """
    folder = os.environ.get("LOCALSGD_ERRORS")
    if folder:
        with suppress(OSError):
            (Path(folder) / f"{os.getpid()}.begun").touch()


def _spawn() -> MPI.Intercomm:
    """Starts this program again, with the same arguments and folder."""
    info = MPI.Info.Create()
    info.Set("wdir", FOLDER)
    info.Set("PMIX_ENVAR", f"{_STARTER}={os.getpid()}")
    program, *arguments = with_parent(sys.orig_argv) if PARENT in os.environ else sys.orig_argv
    return MPI.COMM_SELF.Spawn(program, arguments, 1, info)


def _is_done(request: MPI.Request) -> bool:
    try:
        return request.Test()
    except MPI.Exception:
        return True
