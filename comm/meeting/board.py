"""The shared page of each rank, which the other ranks of its host read.

It holds barrier counters, the headers and data of small collectives, and the reason if the rank has
failed. Only its rank writes to it. Headers and data alternate between two slots, since other ranks
may still read those of the previous collective. Counters are aligned 64-bit words in separate cache
lines, and are published after the data that they announce (``memory/ordering.py``).
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np

from ..communicator import Array
from ..errors import RankFailure
from ..memory import Bytes
from ..memory.ordering import all_reached, publish
from .deadlock import Membership

SMALL_BYTES = 16_384
PAGE_BYTES = 4096 + 2 * SMALL_BYTES
HEADER_BYTES = 24
# The start of a header, which is equal for ranks that make the same call.
EQUAL_BYTES = 16
_ARRIVED, _STATE, _BEAT, _SLOTS = 0, 8, 9, (128, 256)
# Offsets of times, a flag and the number of the last collective, in words of 8 bytes.
_ENTERED, _LEFT_AT, _REPORTED_AT, _FOUND, _NUMBER = 48, 49, 50, 51, 52
# Offsets of the texts, of ``Progress``, and of the data of small collectives.
_TEXT, _NAME, _REPORTED, _STEP, _NOTE, _DATA = 512, 2304, 2816, 3072, 3136, 4096
_FAILED, _LEFT = 1, 2
# The longest time between two heartbeats: a waiting rank sends four a second, fewer on a busy host.
_BEAT_NS = 2_000_000_000
# An older note is outdated: waiting ranks renew theirs four times a second unless they are stopped.
_NEW_S = 10.0


class Sighting(NamedTuple):
    """The last collective of a rank on this host.

    Attributes:
        name: the last collective that it began, with its label and number.
        entered, left: when its last call began, and when a call last ended; 0 for never.
        process: its process id.
    """

    name: str
    entered: float
    left: float
    process: int


class Board:
    """The pages of one host's ranks.

    Attributes:
        ranks, pages: the ranks on this host, in order, and their memory.
        fields: for the kernels, the offsets of ``PageFields`` in ``comm/native/plan.h``.
        slots: their memory for the data of even and of odd collectives.
        moments: when this rank's last call began, and when a call last ended; for callers to write.
    """

    fields = (8 * _ARRIVED, *_SLOTS, 8 * _NUMBER, 8 * _FOUND, _NAME, _REPORTED)

    def __init__(
        self,
        pages: Sequence[Bytes],
        ranks: Sequence[int],
        pids: Sequence[int],
        rank: int,
        world_ranks: Sequence[int],
    ) -> None:
        """``world_ranks`` are the numbers by which people know the ranks of the group."""
        self._world_ranks = world_ranks
        self.ranks = tuple(ranks)
        self.pages = pages
        self._index = self.ranks.index(rank)
        self._bytes = [page.data for page in pages]
        self._shown = [
            [view[begin : begin + HEADER_BYTES] for view in self._bytes] for begin in _SLOTS
        ]
        self._words = [view.cast("q") for view in self._bytes]
        self._counters = tuple(words[_ARRIVED : _ARRIVED + 1] for words in self._words)
        self._states = [words[_STATE : _STATE + 1] for words in self._words]
        self._times = [view.cast("d") for view in self._bytes]
        self.moments = self._times[self._index][_ENTERED : _LEFT_AT + 1]
        slot_bytes = (pages[0].size - _DATA) // 2
        self.slots = [
            [page[begin : begin + slot_bytes] for page in pages]
            for begin in (_DATA, _DATA + slot_bytes)
        ]
        self._pids = tuple(pids)
        self._own_counter = self._counters[self._index]

    @property
    def sequence(self) -> int:
        """The number of this rank's last collective."""
        return self._words[self._index][_NUMBER]

    def is_behind(self, rank: int) -> bool:
        """Whether a rank of this host has not begun this rank's last collective."""
        return self._words[self.ranks.index(rank)][_NUMBER] < self.sequence

    def arrive(self) -> None:
        """Enters a barrier; ``all_here`` tells whether all ranks have."""
        publish(self._own_counter, self._own_counter[0] + 1)

    def all_here(self) -> bool:
        return all_reached(self._counters, self._own_counter[0])

    def absent(self) -> list[int]:
        """The ranks that have not entered the barrier."""
        arrived = zip(self.ranks, self._words, strict=True)
        return [rank for rank, words in arrived if words[_ARRIVED] < self._own_counter[0]]

    def show(self, packed: bytes, name: str, sequence: int) -> None:
        """Writes this rank's header of collective number ``sequence``, and what it does."""
        self._put(_NAME, name, _REPORTED)
        self._words[self._index][_NUMBER] = sequence
        self._shown[sequence % 2][self._index][:] = packed

    def headers(self, sequence: int) -> bytes:
        """The headers of all ranks for a collective, once all have entered it."""
        return b"".join(self._shown[sequence % 2])

    def show_data(self, buffer: Array, sequence: int) -> list[Array]:
        """Writes data that fits a slot, for a collective; returns ``data``."""
        data = self.data(sequence, buffer.dtype, buffer.size)
        data[self._index][...] = buffer
        return data

    def data(self, sequence: int, dtype: np.dtype[Any], count: int) -> list[Array]:
        """The data of all ranks for a collective, once all have entered it."""
        return [slot[: count * dtype.itemsize].view(dtype) for slot in self.slots[sequence % 2]]

    def show_text(self, text: str, sequence: int) -> None:
        """Writes a text for a collective, which ends with a zero; nothing if it is too long."""
        data = f"{text}\0".encode()
        fits = len(data) <= SMALL_BYTES
        data = data if fits else b"\0"
        self.slots[sequence % 2][self._index].data[: len(data)] = data

    def texts(self, sequence: int) -> list[str]:
        """The texts of all ranks for a collective; empty where one is too long."""
        slots = self.slots[sequence % 2]
        return [slot[:SMALL_BYTES].tobytes().partition(b"\0")[0].decode() for slot in slots]

    def sighting(self, rank: int) -> Sighting:
        """The last collective of a rank on this host."""
        index = self.ranks.index(rank)
        name, times = self._get(index, _NAME) or "nothing yet", self._times[index]
        name = f"{name} (collective {self._words[index][_NUMBER]})"
        return Sighting(name, times[_ENTERED], times[_LEFT_AT], self._pids[index])

    def show_found(self, found: bool) -> None:
        """Sets this rank's flag, before a barrier."""
        self._words[self._index][_FOUND] = found

    def any_found(self) -> bool:
        """Whether a rank of this host has set its flag; valid until the next collective."""
        return any(words[_FOUND] for words in self._words)

    def report_late(self, ranks: str, now: float) -> None:
        """Records that this rank has reported these ranks as late."""
        self._put(_REPORTED, ranks, _STEP)
        self._times[self._index][_REPORTED_AT] = now

    def reported_late(self, rank: int) -> tuple[str, float]:
        """The ranks that a rank of this host has last reported as late, and when."""
        index = self.ranks.index(rank)
        return self._get(index, _REPORTED), self._times[index][_REPORTED_AT]

    def write(self, text: str) -> None:
        """Writes a message to this rank's page."""
        self._put(_TEXT, text, _NAME)

    def read(self, rank: int) -> str:
        """The message on a rank's page."""
        return self._get(self.ranks.index(rank), _TEXT)

    def fail(self, reason: str) -> None:
        """Tells the ranks of this host that this one has failed."""
        self.write(reason)
        publish(self._states[self._index], _FAILED)

    def leave(self) -> None:
        """Tells the ranks of this host that this one has closed the group."""
        publish(self._states[self._index], _LEFT)

    def beat(self) -> None:
        """Writes a heartbeat: this rank is alive and waiting for others."""
        self._words[self._index][_BEAT] = time.monotonic_ns()

    def active(self) -> list[int]:
        """The other ranks of this host that are alive and have neither failed nor left."""
        return [
            rank
            for index, rank in enumerate(self.ranks)
            if index != self._index
            and self._words[index][_STATE] == 0
            and is_alive(self._pids[index])
        ]

    def kill(self, rank: int) -> None:
        """Kills the process of a rank of this host that does not respond.

        A rank that is waiting itself is spared, since its wait will end like this one's.
        """
        if rank not in self.ranks:
            return
        index = self.ranks.index(rank)
        is_waiting = time.monotonic_ns() - self._words[index][_BEAT] < _BEAT_NS
        continues = is_waiting and not self.is_stopped(rank)
        if not continues:
            kill(self._pids[index])

    def is_stopped(self, rank: int) -> bool:
        """Whether the process of a rank of this host is stopped (SIGSTOP)."""
        return state_of(self._pids[self.ranks.index(rank)]) == "T"

    def check(self, missing: Sequence[int]) -> None:
        """Raises RankFailure if a missing rank of this host has failed, left or died."""
        for rank in missing:
            if rank not in self.ranks:
                continue
            index = self.ranks.index(rank)
            state = self._states[index]
            if all_reached((state,), _FAILED) and state[0] == _FAILED:
                name = self._world_ranks[rank]
                raise RankFailure(f"rank {name} failed: {self.read(rank)}", [rank])
            # A rank that left or died after it entered the barrier is not missing.
            if self._words[index][_ARRIVED] < self._own_counter[0] and (reason := self.gone(rank)):
                raise RankFailure(reason, [rank])

    def gone(self, rank: int) -> str:
        """How a rank of this host has left the group; empty if it has not."""
        if rank not in self.ranks:
            return ""
        index = self.ranks.index(rank)
        if self._words[index][_STATE] == _LEFT:
            return f"rank {self._world_ranks[rank]} has closed the group or ended"
        if is_alive(self._pids[index]):
            return ""
        process = f"rank {self._world_ranks[rank]} (process {self._pids[index]})"
        return f"{process} has died; it was last seen in {self.sighting(rank).name}"

    def _put(self, begin: int, text: str, end: int) -> None:
        data = text.encode()[: end - begin - 8]
        self._bytes[self._index][begin + 8 : begin + 8 + len(data)] = data
        self._words[self._index][begin // 8] = len(data)

    def _get(self, index: int, begin: int) -> str:
        length = self._words[index][begin // 8]
        return bytes(self._bytes[index][begin + 8 : begin + 8 + length]).decode(errors="replace")


def page_bytes(small_bytes: int) -> int:
    """The size of a page whose slots also hold this many bytes."""
    return max(PAGE_BYTES, _DATA + 2 * small_bytes)


class Note(NamedTuple):
    """What a waiting rank publishes.

    Attributes:
        group: the number of the group in which it waits.
        ranks: the ranks it is waiting for.
        at: when the note was written.
        blocked_in: the number of its collective, if it can make no other call meanwhile; else 0.
    """

    group: int
    ranks: list[int]
    at: float
    blocked_in: int = 0


class Progress:
    """Each rank's step and the ranks it is waiting for, visible to all ranks of its host.

    It is stored in the pages of the first group and covers all groups, so that a rank that is late
    in one group can be found waiting in another. Ranks are numbered as in the first group.

    Attributes:
        steps: one integer, this rank's count of local steps, for the caller to write.
        groups: this rank's groups by their numbers.
    """

    def __init__(self, pages: Mapping[int, Bytes], rank: int) -> None:
        """``pages`` are the pages of this host's ranks; ``rank`` is this one."""
        self._bytes = {number: page.data for number, page in pages.items()}
        self._own = self._bytes[rank]
        self.groups = WeakValueDictionary[int, Membership]()
        self.steps = self._own.cast("q")[_STEP // 8 : _STEP // 8 + 1]

    def step_of(self, rank: int) -> int:
        """The local steps that a rank has taken; 0 if it does not count them."""
        return int.from_bytes(self._bytes[rank][_STEP : _STEP + 8], "little")

    def show(self, group: int, ranks: Sequence[int], now: float, blocked_in: int = 0) -> None:
        """Publishes the ranks that this one is waiting for; none if empty."""
        data = json.dumps(Note(group, list(ranks), now, blocked_in)).encode() if ranks else b""
        if len(data) <= _DATA - _NOTE - 8:
            self._own[_NOTE + 8 : _NOTE + 8 + len(data)] = data
            self._own[_NOTE : _NOTE + 8] = len(data).to_bytes(8, "little")

    def note(self, rank: int, now: float) -> Note | None:
        """The note of a rank that is waiting; None if it is not."""
        page = self._bytes[rank]
        length = int.from_bytes(page[_NOTE : _NOTE + 8], "little")
        try:
            note = Note(*json.loads(bytes(page[_NOTE + 8 : _NOTE + 8 + length])))
        except (ValueError, TypeError):
            # There is no note, or it is being written.
            return None
        return note if now - note.at < _NEW_S else None


def is_alive(pid: int) -> bool:
    """Whether a process is alive; True if this cannot be found out."""
    return pid == os.getpid() or state_of(pid) not in ("Z", "X", "gone")


def kill(pid: int) -> None:
    """Kills a process that does not respond, unless it is this one."""
    if pid != os.getpid():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def state_of(pid: int) -> str:
    """The state letter of a process in Linux, "gone" if there is none, or "" if unknown."""
    try:
        # Unbuffered, because this is called several times a second.
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            return file.read(512).rpartition(b")")[2].split()[0].decode()
    except (FileNotFoundError, ProcessLookupError):
        return "gone"
    except OSError:
        return ""
