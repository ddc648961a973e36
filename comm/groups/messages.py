"""What the ranks of a group exchange besides reductions: shared memory, arrays and JSON values.

Each collective first compares a header between all ranks, so that a mismatch is an error on every
rank before anything changes.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np
from numpy.typing import DTypeLike

from ..communicator import Array, Json
from ..dtypes import buffer_dtype, require_buffer, whole_number
from ..errors import require_equal, require_length
from ..meeting import Header, digest, most_offered
from ..memory import CannotMap, share, share_again
from ..support.builtin_values import as_plain
from ..waiting import DIRECT, GATHERED, Missing, Monitor
from .members import Members


class Messages(Members):
    """A group whose ranks share memory and send messages."""

    def allocate(self, count: int, dtype: DTypeLike) -> Array:
        with self.as_one(), self._collective:
            kind = buffer_dtype(dtype)
            # A Python integer, which cannot overflow.
            count, most = whole_number("count", count, at_least=0), sys.maxsize // kind.itemsize
            if count > most:
                raise ValueError(f"count must be at most {most} of {kind.name}, got {count}")
            call = Header("allocate", words=f"of {count} {kind.name}")
            try:
                shared = share(
                    partial(self._collect, call),
                    self.topology,
                    self.rank,
                    count * kind.itemsize,
                    later=self._setting.later,
                    copy_on_fork=True,
                )
            except CannotMap as error:
                self._warn_of_private_memory(error)
                return np.zeros(count, kind)
            others = {self._world_ranks[rank]: block for rank, block in shared.others.items()}
            number = digest(self._number, self._handshake.sequence)
            self._setting.regions.add(shared.own, number, others, self._everyone, shared.place)
            return shared.own.view(kind)

    def map_again(self, buffer: Array) -> None:
        with self._collective:
            require_buffer("buffer", buffer)
            call = Header("map_again", words=f"of {buffer.size} {buffer.dtype.name}")
            region = self._setting.regions.holding(buffer)
            nbytes, place = (0, None) if region is None else (region.nbytes, region.place)
            collect = partial(self._collect, call)
            try:
                blocks = share_again(collect, self.topology, self.rank, nbytes, place)
            except CannotMap as error:
                self._warn_of_private_memory(error)
                return
            assert region is not None
            others = {self._world_ranks[rank]: block for rank, block in blocks.items()}
            number = digest(self._number, self._handshake.sequence)
            self._setting.regions.renew(region, number, others, self._everyone)

    def neighbours(self, buffer: Array) -> Mapping[int, Array]:
        require_buffer("buffer", buffer, writeable=False)
        region = self._setting.regions.find(buffer, self._everyone)
        if region is None:
            raise ValueError(
                "buffer must be in memory that the ranks of this host share, from allocate(); got "
                "other memory"
            )
        views = region.views(buffer, self._neighbours)
        return dict(zip(self.topology.neighbours(self.rank), views, strict=True))

    def until(
        self, done: Callable[[], bool], missing: Missing, monitor: Monitor | None = None
    ) -> None:
        self._collective.require_open()
        self._waiter.until(done, missing, monitor)

    def sendrecv(self, send: Array, receive: Array, dest: int, source: int) -> None:
        with self._collective:
            self._collective.is_direct = True
            require_buffer("send", send, writeable=False)
            require_buffer("receive", receive)
            self._require_rank("dest", dest)
            self._require_rank("source", source)
            if dest == source == self.rank:
                # Open MPI truncates messages from a rank to itself without an error.
                require_length(send.nbytes, receive.nbytes, source)
            self._collective.has_posted = True
            self._mail.exchange({dest: send}, {source: receive}, DIRECT)

    def exchange(self, sends: Mapping[int, Array], receives: Mapping[int, Array]) -> None:
        with self._collective:
            self._collective.is_direct = True
            for name, buffers in (("sends", sends), ("receives", receives)):
                for peer, buffer in buffers.items():
                    self._require_rank(name, peer)
                    if peer == self.rank:
                        raise ValueError(f"{name} must not include this rank, {peer}")
                    require_buffer(name, buffer, writeable=name == "receives")
            self._collective.has_posted = True
            self._mail.exchange(sends, receives, DIRECT)

    def gather(self, array: Array) -> list[Array]:
        with self.as_one(), self._collective:
            require_buffer("array", array, writeable=False)
            shapes = self._collect(Header("gather"), [array.size, array.dtype.name])
            arrays = [np.empty(count, buffer_dtype(name)) for count, name in shapes]
            peers = [peer for peer in range(self.size) if peer != self.rank]
            arrays[self.rank][...] = array
            places = {peer: arrays[peer] for peer in peers}
            self._mail.exchange(dict.fromkeys(peers, array), places, GATHERED)
            return arrays

    def barrier(self) -> None:
        with self._collective:
            self._handshake.enter(Header("barrier"))

    def optional_barrier(self) -> bool:
        """Waits until every rank begins a collective; returns whether it is this one for all.

        Ranks that make another call notice nothing: it goes together with this rank's next one.
        """
        with self._collective:
            return self._handshake.enter_optional()

    def collect(self, value: Json, *, label: str = "") -> list[Json]:
        with self._collective:
            return self._collect(Header("collect", label), value)

    def _collect(self, call: Header, value: Json) -> list[Json]:
        """Enters a collective, and returns every rank's JSON value."""
        try:
            text = _ENCODER.encode(value)
        except (TypeError, ValueError) as error:
            raise TypeError(f"the value must be JSON, got {value!r}: {error}") from None
        self._board.show_text(text, self._handshake.sequence + 1)
        exchange = self._handshake.exchange
        self._handshake.enter(call, lambda: exchange.describe(self._texts_of_host()))
        offers = [self._texts_of_host()] if self._one_host else exchange.descriptions()
        most = most_offered(self.topology)
        hosts = [offer[:most].tobytes().partition(b"\0")[0] for offer in offers]
        if not all(hosts):
            return self._mail.collect(json.loads(text))
        return self.topology.by_rank([json.loads(texts.decode()) for texts in hosts])

    def _texts_of_host(self) -> Array:
        """The JSON values of this host's ranks as one list, unless it is too long, and a zero."""
        texts = self._board.texts(self._handshake.sequence)
        data = f"[{','.join(texts)}]\0".encode()
        fits = all(texts) and len(data) <= most_offered(self.topology)
        return np.frombuffer(data if fits else b"\0", np.uint8)

    def agree(self, value: Json, what: str) -> None:
        require_equal(self.collect(value), what)

    def _require_rank(self, name: str, value: int) -> None:
        if whole_number(name, value, at_least=0) >= self.size:
            raise ValueError(f"{name} must be a rank below {self.size}, got {value}")


def _plain(value: object) -> object:
    """Converts a value that ``json`` does not know."""
    found = as_plain(value)
    if found is value:
        raise TypeError(f"it has a {type(value).__name__}")
    return found


_ENCODER = json.JSONEncoder(default=_plain)
