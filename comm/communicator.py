"""The interface of a communicator: what every group of workers offers.

``group.Group`` implements it on top of any ``Transport``, so a backend only has to send, receive
and split. Unless a method says otherwise, it is collective, and buffers are one-dimensional,
contiguous and changed in place.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from numpy.typing import DTypeLike

from .chain import Chain
from .changes import Change
from .codecs import Codec, Compression
from .dtypes import Op, address_of, as_bytes
from .topology import Topology
from .traffic import Traffic
from .transport import RECORD_BYTES, Array, Arrival, Call, Json, Pending, Transport

if TYPE_CHECKING:
    from .waiting import Monitor

__all__ = [
    "RECORD_BYTES",
    "Array",
    "Arrival",
    "Call",
    "Communicator",
    "Json",
    "Op",
    "Pending",
    "Repeated",
    "Request",
    "ScalarRule",
    "Traffic",
    "Transport",
    "Turn",
    "Update",
    "address_of",
    "as_bytes",
]

type Update = Callable[[slice, Array], None]
# A repeated call: gets the CPU seconds that its last call took, and returns the seconds until the
# next one, or None to stop.
type Turn = Callable[[float], float | None]


@dataclass(frozen=True)
class ScalarRule:
    """An update of one element, so that a kernel can compute the mean and update at once.

    It must give the same bits as the update, since either may be used. The update holds it as its
    attribute ``rule``.

    Attributes:
        step: ``step(mean, *kept, *numbers)`` returns the new values of ``kept`` as a tuple; the
            first is also the result. The kernels have those of ``reduction/formulas.py``; for any
            other, the update is called.
        kept: the caller's state arrays, in the buffer's dtype, for the elements that this rank
            updates: its shard, or with a direct codec all that it holds. With a buffer in half
            precision, all but the first are float32, like the arithmetic.
        numbers: constants that are passed to ``step``, converted to the dtype of the arithmetic.
    """

    step: Callable[..., tuple[Any, ...]]
    kept: Sequence[Array]
    numbers: Sequence[float] = ()


class Request(Protocol):
    """Work that runs in the background."""

    def done(self) -> bool:
        """Whether the work has ended, with or without an error."""

    def wait(self, timeout_s: float | None = None) -> None:
        """Returns once the work has ended.

        Raises:
            TimeoutError: if it has not ended after ``timeout_s`` seconds; it continues to run.
            Exception: what the work raised.
        """


class Repeated(Protocol):
    """A function that is called repeatedly in the background until it returns None or is closed."""

    def close(self) -> None:
        """Stops the calls; one that has begun is completed."""


class Communicator(Protocol):
    """A group of workers, with its collective operations.

    ``op`` is ``"mean"``, ``"sum"``, ``"max"`` or ``"min"``. The mean is exact for equal inputs:
    identical finite replicas keep their bits. Every rank gets the same bits, and the result depends
    only on which ranks share a host, not on the backend.

    If ranks call different methods, or one method with different lengths, dtypes, operations or
    allocations, every rank raises ``MismatchError`` before anything has changed. If the arguments
    of one rank are invalid, it raises its own error, and the others a ``MismatchError`` that names
    it.

    A rank that fails during a call, for example in an update, or stops waiting for others leaves
    the group: its later calls raise ``RankFailure``. So do the calls of all other ranks, on any
    host, as soon as they wait for others.

    Attributes:
        rank: this worker's rank in the group, from 0.
        size: the number of workers in the group.
        topology: which ranks share a host.
        progress: this rank's count of local steps, a memoryview of one integer, for the caller to
            write. Ranks that wait for this one print it.
    """

    rank: int
    size: int
    topology: Topology
    progress: memoryview

    @property
    def local_rank(self) -> int:
        """This rank's number among those of the group on its host, from 0; not collective."""

    @property
    def traffic(self) -> Traffic:
        """The bytes and seconds of this rank's collectives in this group so far; not collective.

        Groups split from it count for themselves, as those of a ``HierarchicalModelAverager`` do;
        ``averager.traffic`` has the rounds in all of them.
        """

    def allocate(self, count: int, dtype: DTypeLike) -> Array:
        """Allocates a zeroed buffer, shape ``(count,)``, in memory that the ranks of a host share.

        Collectives of this group, and of groups split from it, reduce such a buffer in one pass
        over memory. If the ranks cannot share memory, for example because too many files are open,
        all ranks get private memory, which collectives have to copy; rank 0 prints this once.

        Raises:
            MemoryError: on every rank, if one host has too little memory.
        """

    def neighbours(self, buffer: Array) -> Mapping[int, Array]:
        """The counterparts of ``buffer`` on all ranks of this host, by rank, without a copy.

        Not collective, and not synchronized: another rank may be writing to its memory.

        Args:
            buffer: all or part of a buffer from ``allocate``.

        Raises:
            ValueError: for other memory, or if the ranks could not share it.
        """

    def until(
        self,
        done: Callable[[], bool],
        missing: Callable[[], Sequence[int]],
        monitor: Monitor | None = None,
    ) -> None:
        """Waits until ``done()`` is true, which depends on other ranks; not collective.

        Args:
            missing: the ranks that this one still waits for, to report them during a long wait.
            monitor: what is known about them; None means what the group knows.

        Raises:
            RankFailure: if one of them has failed, or the group's deadline has passed.
        """

    @property
    def simulated(self) -> bool:
        """Whether the group runs in simulated time."""

    def now(self) -> float:
        """Seconds on the group's clock, which may be simulated; not collective."""

    def computed(self) -> float:
        """Like ``now``; in a simulation, first adds the time that the last computation takes."""

    def beside(self, turn: Turn) -> Repeated:
        """Calls a function repeatedly in a background thread, starting at once.

        It must not wait for other ranks, and they must not wait for it. In a simulation it takes no
        time and gets 0 CPU seconds. Not collective.
        """

    def shard(self, count: int) -> slice:
        """The part of a buffer of ``count`` elements that this rank owns; not collective.

        Hosts own equal parts, which are divided equally among their ranks.
        """

    def held(self, count: int) -> Sequence[slice]:
        """The parts of a buffer of ``count`` elements that this rank reduces for its host.

        They include its shard. The parts of all ranks of a host cover the buffer. Not collective.
        """

    def allreduce(
        self,
        buffer: Array | Chain,
        op: Op,
        *,
        weight: float | None = None,
        codec: Codec | Compression | None = None,
        update: Update | None = None,
        mix: float = 0.0,
        finite: bool = False,
        label: str = "",
    ) -> None:
        """Combines the buffers of all ranks, and gives every rank the result.

        Args:
            buffer: this rank's values, of any shape; replaced by the result. Its elements count
                in row-major order.
            op: how elements are combined.
            weight: this rank's weight in the mean, finite and at least 0. The values of a rank with
                weight 0 are not read. None on every rank: equal weights.
            codec: compresses values that are sent between hosts; None sends them unchanged.
            update: ``update(part, reduced)`` changes the reduced values of ``buffer[part]`` in
                place before the ranks get them. Together, the ranks call it once for each element,
                in blocks that fit the cache; each rank updates its shard.
            mix: a share of its own values, from 0 to 1, that each rank keeps: it ends with
                ``mix * own + (1 - mix) * result``. Must be 0 for integers.
            finite: raise ``NotFiniteError`` if an element of the mean or of the updated result is
                NaN or infinite. Each rank keeps its own value of such an element; all others are
                reduced as usual. With a codec between hosts, no element changes if any rank's
                values are not finite.
            label: what the call is for, as in "round after step 6". It appears in errors and must
                be equal on all ranks.

        Raises:
            MismatchError, RankFailure, ValueError, TypeError: like every collective.
            NoWeight: a ValueError, on every rank, if the weights sum to 0.
            NotFiniteError: a ValueError, on every rank, after the reduction; see ``finite``.
        """

    def reduce_scatter(
        self,
        buffer: Array,
        op: Op,
        *,
        weight: float | None = None,
        codec: Codec | Compression | None = None,
        update: Update | None = None,
    ) -> None:
        """Like ``allreduce``, but each rank gets only its shard of the result.

        The rest of the buffer has unspecified values afterwards.
        """

    def allgather(self, buffer: Array, *, codec: Codec | Compression | None = None) -> None:
        """Gives every rank the whole buffer, of which each rank provides its shard."""

    def broadcast(self, buffer: Array, root: int) -> None:
        """Copies the buffer of rank ``root``, of any shape, to every rank."""

    def sendrecv(self, send: Array, receive: Array, dest: int, source: int) -> None:
        """Sends a buffer to ``dest`` while receiving one from ``source``; only these take part.

        Raises:
            MismatchError: if the message from ``source`` does not have the length of ``receive``.
        """

    def exchange(self, sends: Mapping[int, Array], receives: Mapping[int, Array]) -> None:
        """Sends buffers to some ranks while receiving from others; only these take part.

        All transfers start before any is waited for, so ranks may call it in any order.

        Args:
            sends: the buffer for each destination, by rank; not for this rank itself.
            receives: the buffer that each source fills, by rank; not for this rank itself.

        Raises:
            MismatchError: if a message does not have the length of the buffer for it.
        """

    def gather(self, array: Array) -> list[Array]:
        """Returns the arrays of all ranks on every rank; lengths and dtypes may differ."""

    def barrier(self) -> None:
        """Waits until every rank has called it."""

    def collect(self, value: Json, *, label: str = "") -> list[Json]:
        """Returns the JSON values of all ranks, in rank order, on every rank.

        Args:
            label: what the call is for. It appears in errors and must be equal on all ranks.
        """

    @property
    def part(self) -> int:
        """The number of this rank's part of the model; always 0 except in ``Workers``."""

    def ranks_of(self, worker: int) -> Sequence[int]:
        """The ranks that form a worker: one, or in ``Workers`` one for each part of the model."""

    def collect_ranks(self, value: Json, *, label: str = "") -> list[Json]:
        """Like ``collect``, but with one value per rank, also if a worker has several."""

    def within(self, value: Json, *, label: str = "") -> list[Json]:
        """Like ``collect``, among the ranks of this worker."""

    def weight_of(self, samples: float | None) -> float | None:
        """The samples of this worker, added up over its ranks; collective among them.

        None if none of them has recorded any.
        """

    def as_one(self) -> AbstractContextManager[None]:
        """At the end of this block, an error on one rank is raised on all. Collective.

        For ``Workers``, where ranks with different parts of the model may make different calls
        within the block. Other groups raise errors on all ranks anyway, and this does nothing.
        """

    def agree(self, value: Json, what: str) -> None:
        """Raises MismatchError on every rank unless all ranks pass the same JSON value.

        Args:
            value: this rank's value.
            what: its name in the message, as in ``parameters`` or ``hyperparameters``.
        """

    def start(self, work: Callable[[Communicator], None]) -> Request:
        """Runs ``work(comm)`` in the background; returns at once.

        A group runs its operations in the order in which they were started: a later call waits for
        earlier ones. Do not use the buffers of ``work`` before ``wait()`` has returned.
        """

    def split(self, color: int | None) -> Communicator:
        """Divides the group: ranks that pass the same color form a new group, in the same order.

        A color is an integer or a boolean. A rank that passes None joins no group and gets
        ``NON_MEMBER``.
        """

    def shrink(self, *, silent: Sequence[int] = ()) -> Change:
        """Continues with the remaining ranks after a RankFailure; collective among them.

        Each rank may call it at any point of the program. The group stays the same object: its
        ranks are renumbered in order, and buffers keep their memory. Groups that were split from it
        cannot be used any more. Works only for the group of all workers, in a fault-tolerant job.

        Args:
            silent: ranks that may be alive but do not respond; those on this host are killed.

        Returns:
            The remaining ranks. If none was lost, the group continues unchanged.

        Raises:
            RankFailure: if this job cannot continue without the lost ranks.
            BaseException: an error of this rank's own background work that no ``wait`` has raised;
                the other ranks continue without this one.
        """

    @property
    def started_as(self) -> Sequence[int]:
        """The rank with which each worker was started; those that joined later have higher ones."""

    def continue_without(self, ranks: Sequence[int]) -> None:
        """Checks that the job can continue without these ranks; not collective.

        Raises:
            RankFailure: if it cannot lose any ranks, or has failed.
        """

    @property
    def growable(self) -> bool:
        """Whether workers can join this group: the group of all workers in a job with respawn."""

    @property
    def joining(self) -> bool:
        """Whether this worker was started to join a running job, and is in a group of one."""

    @property
    def summoned(self) -> int:
        """How many workers this rank has started that can still join; not collective."""

    def summon(self, count: int) -> None:
        """Starts workers that run the program from the start and join with ``grow``.

        Returns at once. Call it on rank 0; not collective.
        """

    def call(self, facts: Json) -> Callable[[], bool]:
        """Starts a worker that runs the program from the start and connects to the job by itself.

        It stays in a group of one, and finds ``facts`` in its ``called``. Returns at once; not
        collective.

        Returns:
            A function that tells whether the worker still runs.

        Raises:
            OSError: if it cannot be started.
        """

    @property
    def called(self) -> Call | None:
        """What the job passed to ``call`` when it started this worker; None for other workers."""

    def grow(self, reason_against: Callable[[Json], str]) -> Change | None:
        """Adds one worker that rank 0 has started and that has called ``join``. Collective.

        The group stays the same object: ranks keep their numbers, and the new one gets the highest.
        Buffers keep their memory; share it with the new rank by ``map_again``. Groups that were
        split from this one cannot be used any more.

        Args:
            reason_against: gets the worker's offer on rank 0, and returns why it cannot join, or an
                empty string. A worker that is refused gets the reason, and the group continues.

        Returns:
            The change of the group; None if no worker joins.

        Raises:
            RankFailure: if a rank is lost meanwhile, perhaps the new one; call ``shrink`` then.
        """

    def join(self, offer: Json) -> Change:
        """Joins the group that has started this worker; waits until it calls ``grow``.

        Args:
            offer: what the group checks before it accepts this worker.

        Raises:
            MismatchError: if the group refuses; the message has its reason.
            RankFailure: if the job has ended, or a rank is lost meanwhile; call ``shrink`` then.
        """

    def map_again(self, buffer: Array) -> None:
        """Shares a whole buffer from ``allocate`` with the ranks that are on this host now.

        Collective. Until then, a buffer from before the group grew is private memory.
        """

    def close(self) -> None:
        """Closes the group on this rank; later calls raise ValueError. Not collective."""
