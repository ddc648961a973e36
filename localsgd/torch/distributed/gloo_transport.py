"""A transport over torch.distributed, for ``torchrun`` without MPI.

Only messages between ranks go through torch; shared memory and reductions are those of localsgd, so
results have the same bits as with MPI. Groups that are split from each other use the same
connections with different tags.

gloo cannot test whether a message has arrived, only wait for it. So the length of each message is
sent first, to memory that can be polled; once it is there, the message will follow soon. Each
transfer of gloo takes a round trip, so a short message travels together with its length.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary, ref

import numpy as np
import torch
import torch.distributed as dist

from localsgd.comm.communicator import RECORD_BYTES, Array, Arrival, Pending, Transport, as_bytes
from localsgd.comm.errors import RankFailure, require_length
from localsgd.comm.support.patches import Feature, Function
from localsgd.comm.waiting import DIRECT
from localsgd.torch.distributed.backends import gloo_beside
from localsgd.torch.distributed.modes import outside_tensor_modes

# Far from the tags that a program may use on the same group.
_FIRST_TAG = 0x4C53_0000
_TAGS_PER_GROUP, _LENGTHS = 16, 8
_NEWS, _NEVER = 5, 6
# Added to each length, so that it is never 0, and memory shows that it has arrived.
_HERE = 1
_LENGTH_BYTES, _SHORT_BYTES = 8, 8192
# The unfinished transfers of each group, with their memory. The other rank may still complete one
# that is never waited for, so it is kept as long as its group.
_TRANSFERS: WeakKeyDictionary[dist.ProcessGroup, dict[object, tuple[dist.Work, torch.Tensor]]] = (
    WeakKeyDictionary()
)
# The gloo groups that were made for groups that cannot carry messages.
_FOR_CPU: WeakKeyDictionary[dist.ProcessGroup, dist.ProcessGroup] = WeakKeyDictionary()
# The number of transfers that transports have started in each group, in any thread.
_STARTED: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()
# The number of sends and receives between devices in each group.
_DEVICE_MESSAGES: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()
_COUNTING = threading.RLock()
_CPU = torch.device("cpu")


class GlooTransport(Transport):
    """Sends messages between the ranks of a gloo group.

    It does not keep the group alive, whose threads and sockets end when the group is freed.

    Attributes:
        ranks: the members, as ranks of ``given``.
    """

    sends_on_request = True

    def __init__(
        self,
        process_group: dist.ProcessGroup,
        ranks: Sequence[int],
        number: int,
        given: dist.ProcessGroup,
    ) -> None:
        """Not collective.

        Args:
            ranks: the members, as ranks of ``process_group``.
            number: distinguishes the messages of this group from those of others.
            given: the program's group with the same ranks.
        """
        self._group, self._given = ref(process_group), ref(given)
        self.ranks = tuple(ranks)
        self.rank, self.size = self.ranks.index(process_group.rank()), len(self.ranks)
        self._first_tag = _FIRST_TAG + _TAGS_PER_GROUP * number
        # Start early: gloo loses messages from a rank that has ended before they are received.
        self._record = self._next_record() if self.size > 1 else None

    @classmethod
    def over(cls, process_group: dist.ProcessGroup) -> GlooTransport:
        """A transport for a whole process group. Collective if it needs another one."""
        group = _with_gloo(process_group)
        return cls(group, range(group.size()), 0, process_group)

    @property
    def given(self) -> dist.ProcessGroup:
        """The program's process group, which may also connect devices."""
        return _alive(self._given)

    def send(self, data: Array, dest: int, tag: int) -> Pending:
        length = as_bytes(np.array([data.size + _HERE], np.int64))
        if data.size <= _SHORT_BYTES:
            both = np.frombuffer(bytearray(length.tobytes() + data.tobytes()), np.uint8)
            return _Sent([self._send(both, dest, tag + _LENGTHS)])
        data = data if data.flags.writeable else data.copy()
        return _Sent([self._send(length, dest, tag + _LENGTHS), self._send(data, dest, tag)])

    def receive(self, into: Array, source: int, tag: int, *, exact: bool = True) -> Arrival:
        return _Receipt(self, into, source, tag, exact)

    def split(self, members: Sequence[int], number: int) -> GlooTransport:
        GlooTransport.next_number = number + 1
        ranks = [self.ranks[rank] for rank in members]
        return GlooTransport(_alive(self._group), ranks, number, self.given)

    def announce(self, record: bytes, dest: int) -> None:
        # A rank that has ended, or has destroyed the process group, does not need to know.
        data = np.frombuffer(bytearray(record), np.uint8)
        with suppress(RankFailure):
            self._send(data, dest, _NEWS)

    def news(self) -> Sequence[bytes]:
        found: list[bytes] = []
        if self._record is None and self.size > 1:
            self._record = self._next_record()
        while self._record is not None and self._record[0].any() and self._group() is not None:
            record, work = self._record
            work.wait()
            found.append(record.tobytes())
            self._record = self._next_record()
        return found

    def check(self, missing: Sequence[int]) -> None:
        """Detects ranks that have ended: gloo refuses to start receiving from them."""
        for rank in missing:
            if rank != self.rank:
                self._receive(np.empty(1, np.uint8), rank, _NEVER).drop()

    def close(self) -> None:
        """Does nothing, since the process group belongs to the program."""

    def _next_record(self) -> tuple[Array, _Work] | None:
        """Starts receiving an announcement; None if a rank has ended, since gloo then refuses."""
        record = np.zeros(RECORD_BYTES, np.uint8)
        with suppress(RankFailure):
            return record, self._receive(record, None, _NEWS)
        return None

    def _send(self, data: Array, dest: int, tag: int) -> _Work:
        peer, number = self.ranks[dest], self._first_tag + tag
        return _Work(self._group, lambda gloo, it: gloo.send([it], peer, number), data, dest)

    def _receive(self, into: Array, source: int | None, tag: int) -> _Work:
        """Starts receiving from a rank, or from any rank."""
        number = self._first_tag + tag
        if source is None:
            return _Work(
                self._group, lambda gloo, it: gloo.recv_anysource([it], number), into, self.rank
            )
        peer = self.ranks[source]
        return _Work(self._group, lambda gloo, it: gloo.recv([it], peer, number), into, source)


class _Work:
    """A transfer of torch, which can only be waited for, since gloo does not report its end."""

    def __init__(
        self,
        group: ref[dist.ProcessGroup],
        start: Callable[[Any, torch.Tensor], dist.Work],
        memory: Array,
        peer: int,
    ) -> None:
        self._group, self._peer = group, peer
        with outside_tensor_modes(), _COUNTING:
            tensor = torch.from_numpy(memory)
            work = self._checked(partial(start, _backend_of(_alive(group)), tensor))
            _STARTED[_alive(group)] = _STARTED.get(_alive(group), 0) + 1
        _TRANSFERS.setdefault(_alive(group), {})[self] = work, tensor

    def wait(self) -> None:
        transfer = _TRANSFERS[_alive(self._group)].get(self)
        if transfer is not None:
            self._checked(transfer[0].wait)
            self.drop()

    def drop(self) -> None:
        """Gives up a transfer that will not complete."""
        del _TRANSFERS[_alive(self._group)][self]

    def _checked[Result](self, call: Callable[[], Result]) -> Result:
        try:
            return call()
        except RuntimeError as error:
            raise RankFailure(
                f"no message could be exchanged with rank {self._peer}: {error}", [self._peer]
            ) from error


class _Sent:
    def __init__(self, works: Sequence[_Work]) -> None:
        self._works = works

    def done(self) -> bool:
        for work in self._works:
            work.wait()
        return True


class _Receipt:
    """A message that is received after its length has arrived.

    Attributes:
        nbytes: its length, once it has arrived.
    """

    def __init__(
        self, transport: GlooTransport, into: Array, source: int, tag: int, exact: bool
    ) -> None:
        first = np.zeros(_LENGTH_BYTES + _SHORT_BYTES, np.uint8)
        self._length, self._short = first[:_LENGTH_BYTES].view(np.int64), first[_LENGTH_BYTES:]
        self._ahead = transport._receive(first, source, tag + _LENGTHS)
        self._begin = partial(transport._receive, source=source, tag=tag)
        # Lengths are compared before anything else is sent, except for direct messages.
        is_known = exact and tag != DIRECT and into.size > _SHORT_BYTES
        self._payload = self._begin(into) if is_known else None
        self._into, self._source, self._exact = into, source, exact
        self._here, self.nbytes = False, into.size

    def done(self) -> bool:
        if not self._here and self._length[0]:
            self._ahead.wait()
            nbytes = int(self._length[0]) - _HERE
            fits = nbytes == self._into.size or (nbytes < self._into.size and not self._exact)
            # Receive a message of another length, too, so that it does not block the next.
            into = self._into[:nbytes] if fits else np.empty(nbytes, np.uint8)
            if nbytes <= _SHORT_BYTES:
                into[:] = self._short[:nbytes]
            else:
                (self._payload or self._begin(into)).wait()
            self._here = True
            if not fits:
                require_length(nbytes, self._into.size, self._source)
            self.nbytes = nbytes
        return self._here


_COUNTS = Feature(
    "noticing optimizers that communicate",
    lost="an optimizer that communicates in its step would not be noticed, and could be wrong",
    is_required=True,
    needs={"torch._C._distributed_c10d:Backend": ["_get_sequence_number_for_group"]},
)


def foreign_operations(group: dist.ProcessGroup) -> int:
    """A number that grows with each operation in a group that is not one of a transport."""
    _count_device_messages()
    numbered: Any = group
    with _COUNTING:
        total = _DEVICE_MESSAGES.get(group, 0)
        backends = {device.type: numbered._get_backend(device) for device in numbered._device_types}
        # localsgd's own group has no backends.
        for backend in {*backends.values()} or {numbered}:
            # Not every backend numbers its operations.
            with suppress(RuntimeError):
                total += backend._get_sequence_number_for_group()
                if backend is backends.get("cpu"):
                    total -= _STARTED.get(group, 0)
    return total


@cache
def _count_device_messages() -> None:
    _COUNTS.use()


@_COUNTS.patch("torch.distributed:ProcessGroup", "send", "recv")
def _count_message(
    original: Function, group: dist.ProcessGroup, tensors: Any, *rest: Any, **named: Any
) -> Any:
    """NCCL's number includes only its collectives."""
    if not tensors[0].is_cpu:
        _DEVICE_MESSAGES[group] = _DEVICE_MESSAGES.get(group, 0) + 1
    return original(group, tensors, *rest, **named)


def _with_gloo(process_group: dist.ProcessGroup) -> dist.ProcessGroup:
    """The group itself if it can carry messages; otherwise a gloo group of the same ranks."""
    if process_group not in _FOR_CPU and not _can_carry_messages(process_group):
        _FOR_CPU[process_group] = gloo_beside(process_group)
    return _FOR_CPU.get(process_group, process_group)


def _can_carry_messages(group: dist.ProcessGroup) -> bool:
    try:
        backend = group._get_backend(_CPU)
    except RuntimeError:
        return False
    # TORCH_DISTRIBUTED_DEBUG=DETAIL requires that all ranks have started equally many transfers.
    return type(backend).__name__ != "_ProcessGroupWrapper"


def _backend_of(group: dist.ProcessGroup) -> Any:
    """The object that sends CPU tensors; a subclass of the group may have its own way.

    The group's own methods run its hooks. In torch 2.16, ``destroy_process_group`` frees these
    without a lock, which would crash a round in the background.
    """
    return group._get_backend(_CPU) if type(group) is dist.ProcessGroup else group


def _alive(group: ref[dist.ProcessGroup]) -> dist.ProcessGroup:
    found = group()
    if found is None:
        raise RankFailure(
            "the process group of these workers was destroyed: make a new optimizer or averager "
            "for the new group",
            [],
        )
    return found
