"""The interfaces of a backend: messages between ranks, and the loss and addition of ranks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from numpy.typing import NDArray

from .errors import RankFailure

type Array = NDArray[Any]
type Json = Any
# The bytes of a message, and the rank at its other end.
type Post = tuple[Array, int]
# The length of a record that a rank announces.
RECORD_BYTES = 1024


class Pending(Protocol):
    """A message that is being sent or received."""

    def done(self) -> bool:
        """Whether the transfer has ended and its memory can be reused; drives the transfer."""


class Arrival(Pending, Protocol):
    """A message of unknown length that is being received.

    Attributes:
        nbytes: its length, once it has been received.
    """

    nbytes: int


class Transfers(Protocol):
    """Messages that have started together."""

    def done(self) -> bool:
        """Whether all transfers have ended; drives them."""

    def missing(self, known: Sequence[int] = ()) -> list[int]:
        """The ranks whose messages have not arrived; if there are none, those yet to receive.

        Args:
            known: ranks whose earlier messages have not arrived; the result includes them.
        """


class Requests(Transfers, Protocol):
    """Messages that start together, and can start again once they are done."""

    def start(self) -> None:
        """Starts the receives, and then the sends."""


class SingleRequests:
    """``Requests`` that are made of a transport's single messages."""

    def __init__(
        self,
        transport: Transport,
        receives: Sequence[Post],
        sends: Sequence[Post],
        tag: int,
        exact: bool,
    ) -> None:
        self._transport = transport
        self._posts = receives, sends
        self._tag = tag
        self._exact = exact
        self._arrivals: deque[tuple[Pending, int]] = deque()
        self._sends: deque[tuple[Pending, int]] = deque()

    def start(self) -> None:
        receives, sends = self._posts
        for into, source in receives:
            arrival = self._transport.receive(into, source, self._tag, exact=self._exact)
            self._arrivals.append((arrival, source))
        for data, dest in sends:
            self._sends.append((self._transport.send(data, dest, self._tag), dest))

    def done(self) -> bool:
        while self._arrivals:
            if not self._arrivals[0][0].done():
                return False
            self._arrivals.popleft()
        # They come last, since gloo can only wait for them.
        while self._sends and self._sends[0][0].done():
            self._sends.popleft()
        return not self._sends

    def missing(self, known: Sequence[int] = ()) -> list[int]:
        return _unfinished(self._arrivals, known) or _unfinished(self._sends, ())


def _unfinished(messages: Iterable[tuple[Pending, int]], known: Sequence[int]) -> list[int]:
    ranks = set(known)
    for message, rank in messages:
        # A transport may deliver a rank's messages only in the order in which they are awaited.
        if rank not in ranks and not message.done():
            ranks.add(rank)
    return sorted(ranks)


@dataclass
class Call:
    """What a worker knows that was started to join a running job, which does not wait for it.

    Attributes:
        facts: what the job passed to ``Communicator.call``.
        wanted: whether the job still runs, as far as this worker knows. If the job has ended, this
            process ends soon after.
        used: whether this worker has joined the job.
    """

    facts: Json
    wanted: Callable[[], bool] = lambda: True
    used: bool = False


class Transport(ABC):
    """Sends messages between ranks; messages between two ranks with one tag keep their order.

    A backend whose jobs cannot lose or add ranks implements only the abstract methods.

    Attributes:
        fault_tolerant: whether this job was started with fault tolerance.
        growable: whether ranks can be added: these are all ranks of a job with respawn.
        joins: whether this is a single worker that was started to join a running job.
        called: what the job passed to ``call`` when it started this single worker, if it did.
        names: the numbers by which people know the ranks, in the world; set by the group.
        next_number: a number that this rank has not used for a group, nor any higher one.
        delays_long_messages: whether a message of more than ``message_bytes`` may take a further
            round trip, as in MPI's rendezvous protocol. Both must be equal on all ranks.
        message_bytes: the length to which reductions then cut their messages.
        sends_on_request: whether a message leaves only when its receiver has asked for it, as in
            gloo. That request queues behind the receiver's own messages, so a rank must start to
            receive before it sends. Otherwise the link carries one direction after the other.
        opens_connections: whether the first message between two ranks may open a connection, which
            costs both an open file. It must be equal on all ranks.
    """

    rank: int
    size: int
    fault_tolerant = False
    growable = False
    joins = False
    called: Call | None = None
    names: Sequence[int] = ()
    next_number = 1
    delays_long_messages = False
    message_bytes = 128 << 10
    sends_on_request = False
    opens_connections = False

    @abstractmethod
    def send(self, data: Array, dest: int, tag: int) -> Pending:
        """Starts sending ``data`` (bytes, shape ``(n,)`` of uint8)."""

    @abstractmethod
    def receive(self, into: Array, source: int, tag: int, *, exact: bool = True) -> Arrival:
        """Starts receiving ``into.nbytes`` bytes; any other length raises MismatchError.

        Without ``exact``, the message may be shorter, and fills the beginning of ``into``.
        """

    def start(self, receives: Sequence[Post], sends: Sequence[Post], tag: int) -> Transfers:
        """Starts messages of at most 1 GiB each; a backend may test them with fewer calls."""
        requests = SingleRequests(self, receives, sends, tag, exact=True)
        requests.start()
        return requests

    def prepare(
        self, receives: Sequence[Post], sends: Sequence[Post], tag: int, *, exact: bool = True
    ) -> Requests:
        """As ``start``, for messages that the caller starts again and again."""
        return SingleRequests(self, receives, sends, tag, exact)

    @abstractmethod
    def split(self, members: Sequence[int], number: int) -> Transport:
        """Makes a transport for these ranks, which include this one; not collective.

        Args:
            number: one that none of them has used for a group.
        """

    @abstractmethod
    def announce(self, record: bytes, dest: int) -> None:
        """Sends a record of ``RECORD_BYTES`` bytes, for ``news``; returns at once, never raises."""

    @abstractmethod
    def news(self) -> Sequence[bytes]:
        """The records that were announced to this rank since the last call."""

    def is_outdated(self) -> bool:
        """Whether the job has continued without lost ranks since this transport was made."""
        return False

    @abstractmethod
    def check(self, missing: Sequence[int]) -> None:
        """Raises RankFailure if one of the missing ranks has died or left."""

    def make_progress(self) -> bool:
        """Lets the program's own messages advance while this rank waits.

        Returns:
            Whether the program is likely to have any, so that frequent calls are worthwhile.
        """
        return False

    def died(self, rank: int) -> RankFailure:
        """The error for a rank that has died."""
        name = self.names[rank] if self.names else rank
        return RankFailure(f"rank {name} has died", [rank])

    @abstractmethod
    def close(self) -> None:
        """Releases the transport's resources."""

    def end_when_stopped(self, patience_s: float) -> None:
        """Lets this process be killed if it is stopped (SIGSTOP) for ``patience_s`` seconds."""
        raise NotImplementedError

    def shrink(self, deadline_s: float) -> tuple[Transport, Sequence[int]]:
        """Makes a transport of the remaining ranks; collective among them.

        Args:
            deadline_s: how long to wait for them.

        Returns:
            The transport, and the former rank of each of its ranks.

        Raises:
            RankFailure: if this job cannot continue without the lost ranks.
        """
        raise RankFailure("a job of this launcher cannot continue without the lost ranks", [])

    def call(self, facts: Json) -> Callable[[], bool]:
        """Starts a worker that connects by itself; returns a function: does it still run?"""
        raise ValueError(
            "workers can only be started by a job of localsgd run, mpirun or run_threads"
        )

    def summoned(self) -> int:
        """How many workers this rank has started that have neither joined nor ended."""
        return 0

    def summon(self, count: int) -> None:
        """Starts workers in the background, if the group is growable."""
        raise NotImplementedError

    def offers(self) -> Sequence[tuple[Json, Json]]:
        """A ticket and the offer of each worker that was started by this rank and wants to join."""
        raise NotImplementedError

    def refuse(self, ticket: Json, reason: str) -> None:
        """Tells a worker that it cannot join."""
        raise NotImplementedError

    def admit(self, ticket: Json, facts: Json, deadline_s: float) -> Transport:
        """Makes a transport of all ranks, with a new worker as the last. Collective.

        Args:
            ticket: the worker's, from the offers on rank 0.
            facts: what the new rank needs to know about the group.
            deadline_s: how long to wait for it.

        Raises:
            RankFailure: on every rank, if the worker has died; the group is unchanged.
        """
        raise NotImplementedError

    def join(self, offer: Json) -> tuple[Transport, Json]:
        """Waits until the job calls ``admit``; returns the new transport and the job's facts.

        Raises:
            MismatchError: if the job refuses this worker.
            RankFailure: if the job has ended.
        """
        raise NotImplementedError
