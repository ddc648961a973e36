"""The operations of a communicator, for any transport: reductions, and what is not collective.

A reduction runs a plan (``reduction/planner.py``), except that compressed values travel between
hosts in a ``CompressedReduction``.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple, NoReturn

import numpy as np

from .. import native
from ..chain import Chain
from ..changes import Change
from ..codecs import Codec, Compression
from ..communicator import (
    Array,
    Communicator,
    Json,
    Op,
    Repeated,
    Request,
    Traffic,
    Transport,
    Turn,
    Update,
)
from ..dtypes import not_finite, require_buffer, whole_number
from ..errors import RankFailure
from ..meeting import Header, digest
from ..reduction import (
    AnyLayout,
    CompressedReduction,
    Host,
    Job,
    Plan,
    Planner,
    Route,
    Scratch,
    Staging,
    not_finite_error,
    scaled_weights,
)
from ..reduction.kernel_arguments import KERNEL_DTYPES
from ..reduction.one_host import weighted
from ..topology import Topology
from ..traffic import fields_of
from ..waiting import Beside
from .messages import Messages
from .nonmember import NON_MEMBER
from .relay import Relay

_NO_BLOCK = nullcontext()


class PlannedMean(NamedTuple):
    """An ``allreduce`` whose arguments were checked once; see ``Group.plan_mean``.

    Attributes:
        layouts: with equal weights, and with a weight.
        words: as in ``Header``.
        buffers: those of this host's ranks, if they are in shared memory.
        state: the number of the group, and the renewals of its regions, at that time.
    """

    layouts: tuple[AnyLayout, AnyLayout]
    job: Job
    words: str
    buffers: Sequence[Array] | None
    state: tuple[int, int]


class Group(Messages):
    """A group of workers; made by ``bootstrap.connect`` and by ``split``."""

    _host: Group | None = None

    def __repr__(self) -> str:
        return f"<Communicator: rank {self.rank} of {self.size}, workers by host {self.topology}>"

    def __deepcopy__(self, memo: object) -> Group:
        """The group itself: a copied averager uses the same workers."""
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a communicator is tied to running processes and cannot be pickled: save the "
            "state_dict() of an optimizer or averager that has one"
        )

    def _meet(self, transport: Transport, topology: Topology, world_ranks: Sequence[int]) -> None:
        self._scratch, self._host_read, self._host_written = Scratch(), 0, 0
        self._close_host_group()
        super()._meet(transport, topology, world_ranks)
        self._staging = Staging(self._mail.collect, topology, self.rank)
        parts = self._board, self._handshake, self._waiter, self._scratch, self._mail
        self._planner = Planner(Host(topology, self.rank, *parts, self._small_bytes), self._staging)
        self._equal_weights = (1.0,) * self.size
        self.relay = Relay(
            transport, topology, self._mail, self._background, self._collective, self._handshake
        )

    def host_group(self) -> Group | None:
        """The ranks of this host; None if this is the only one. At first collective."""
        if self._host is None and self.topology.most_neighbours > 1:
            self._host = self._split(self.topology.host_of[self.rank], Group)
        return self._host if len(self._neighbours) > 1 else None

    def _close_host_group(self) -> None:
        if self._host is not None:
            self._host.close()
            self._host = None

    def leave(self) -> None:
        super().leave()
        # Their requests should be freed before MPI ends.
        self._planner.plans.clear()
        self._handshake.exchange.free_requests()

    def close(self) -> None:
        super().close()
        self._close_host_group()

    def fail(self, error: BaseException) -> None:
        super().fail(error)
        if self._host is not None:
            self._host.fail(error)

    def shrink(self, *, silent: Sequence[int] = ()) -> Change:
        if self._host is not None:
            # Ranks that wait for this one there must call shrink, too.
            self._host.fail(RankFailure("this rank continues without the lost ranks", []))
        return super().shrink(silent=silent)

    def agree_on_weights(self, weight: float, label: str, words: str) -> Sequence[float]:
        """The scaled weights of all ranks in a mean that ``words`` describe. Collective.

        Raises:
            NoWeight, MismatchError: as ``allreduce``.
        """
        with self._collective:
            return scaled_weights(self._handshake.enter(Header("mean", label, words, weight)))

    @property
    def traffic(self) -> Traffic:
        return Traffic(*map(operator.add, fields_of(self._earlier), self.counters()))

    def add_traffic(self, traffic: Traffic) -> None:
        """Counts the bytes that this rank has exchanged in another way, as between GPUs."""
        self._host_read += traffic.host_read
        self._mail.sent += traffic.sent
        self._mail.received += traffic.received

    def _moved(self) -> Traffic:
        return Traffic(*self.counters())

    def counters(self) -> tuple[Any, ...]:
        """The fields of ``Traffic`` since the group was made or last changed."""
        return (
            self._collective.calls,
            self._host_read,
            self._host_written,
            self._mail.sent,
            self._mail.received,
            self._mail.control,
            self._collective.seconds,
            self._waiter.waited_s,
        )

    @property
    def simulated(self) -> bool:
        return self._setting.pace is not None

    def now(self) -> float:
        return self._setting.clock()

    def computed(self) -> float:
        pace = self._setting.pace
        return self.now() if pace is None else pace.begin()

    def beside(self, turn: Turn) -> Repeated:
        pace = self._setting.pace
        return Beside(turn) if pace is None else pace.beside(turn)

    def shard(self, count: int) -> slice:
        count = whole_number("count", count, at_least=0)
        return self.topology.shard(count, self.rank)

    def held(self, count: int) -> Sequence[slice]:
        count = whole_number("count", count, at_least=0)
        return self.topology.held(count, self.rank)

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
        with self.as_one(), self._collective:
            job = Job(op, self._equal_weights, weight, codec, update, mix, finite, label)
            flat = _flattened(buffer)
            job.check(flat)
            try:
                self._reduce("allreduce", job, flat)
            finally:
                if flat is not buffer:
                    _write_back(flat, buffer)

    def reduce_scatter(
        self,
        buffer: Array,
        op: Op,
        *,
        weight: float | None = None,
        codec: Codec | Compression | None = None,
        update: Update | None = None,
    ) -> None:
        with self.as_one(), self._collective:
            job = Job(op, [1.0] * self.size, weight, codec, update, spread=False)
            job.check(buffer)
            self._reduce("reduce_scatter", job, buffer)

    def allgather(self, buffer: Array, *, codec: Codec | Compression | None = None) -> None:
        with self.as_one(), self._collective:
            # A reduction that only distributes the shards.
            job = Job(None, [1.0] * self.size, codec=codec)
            job.check(buffer)
            self._reduce("allgather", job, buffer)

    def broadcast(self, buffer: Array, root: int) -> None:
        with self.as_one(), self._collective:
            flat = _flattened(buffer)
            require_buffer("buffer", flat)
            self._require_rank("root", root)
            # A mean in which only the root has a weight.
            job = Job("mean", [float(rank == root) for rank in range(self.size)])
            self._reduce("broadcast", job, flat, root)
            if flat is not buffer:
                _write_back(flat, buffer)

    def plan_mean(
        self,
        sizes: tuple[int, ...],
        dtype: np.dtype[Any],
        flat: Array | None = None,
        *,
        finite: bool,
    ) -> PlannedMean | None:
        """Plans means of such arrays; None unless the kernels can take them.

        Not collective, and other ranks may call ``allreduce`` instead of ``run_planned``.

        Args:
            sizes, dtype: of the arrays of a chain, or of the buffer ``flat``.
        """
        if native.kernels is None or dtype not in KERNEL_DTYPES:
            return None
        job = Job("mean", self._equal_weights, finite=finite)
        buffers, place = (None, None) if flat is None else self._find_buffers(job, flat)
        equal, weighted = (
            self._planner.layout_of(each, sizes, dtype, is_shared=buffers is not None)
            for each in (job, job._replace(weight=1.0))
        )
        words = _words(sum(sizes), dtype, "mean", None, place, False, finite, 0.0, None)
        state = self._number, self._setting.regions.renewals
        return PlannedMean((equal, weighted), job, words, buffers, state)

    def can_run(self, mean: PlannedMean) -> bool:
        """Whether the ranks and their shared memory are still those of ``plan_mean``."""
        # Work in the background could replace the memory before this mean begins.
        state = self._number, self._setting.regions.renewals
        return mean.state == state and not self._background.issued

    def run_planned(
        self, mean: PlannedMean, arrays: Sequence[Array], label: str, weight: float | None
    ) -> tuple[Any, ...]:
        """As ``allreduce``, for valid arrays; returns what it has added to ``counters()``."""
        layouts, job, words, buffers, _ = mean
        layout = layouts[weight is not None]
        collective = self._collective
        mail = self._mail
        sent, received, control = mail.sent, mail.received, mail.control
        waited_s = self._waiter.waited_s
        with collective:
            call = Header("allreduce", label, words, weight)
            plan = self._planner.plans.get(layout) or self._plan(
                call, job._replace(weight=weight), layout.sizes, layout.dtype, buffers
            )
            memory = buffers if buffers and plan.route is Route.SHARED else arrays
            is_finite = plan.run(call, job, memory)
            read, written = self._count(job, plan.weights, plan.read_bytes, plan.written_bytes)
            if not is_finite:
                self._raise_not_finite(plan.weights, Chain(arrays))
        between = mail.sent - sent, mail.received - received, mail.control - control
        return 1, read, written, *between, collective.last_s, self._waiter.waited_s - waited_s

    def _find_buffers(
        self, job: Job, buffer: Array
    ) -> tuple[Sequence[Array] | None, tuple[int, int] | None]:
        """The buffers of this host's ranks unless they are private; their allocation and offset."""
        region = self._setting.regions.find(buffer, self._everyone)
        place = None if region is None else (region.number, region.offset_of(buffer))
        if self.topology.most_neighbours == 1 or job.is_divided:
            return [buffer], place
        return None if region is None else region.views(buffer, self._neighbours), place

    def _reduce(self, verb: str, job: Job, buffer: Array | Chain, root: int | None = None) -> None:
        """Runs a reduction with valid arguments."""
        local, place = (
            (None, None) if isinstance(buffer, Chain) else self._find_buffers(job, buffer)
        )
        words = _words(
            buffer.size,
            buffer.dtype,
            job.op if root is None else None,
            root,
            place,
            job.update is not None,
            job.finite,
            float(job.mix),
            None if job.codec is None else job.codec.name,
        )
        call = Header(verb, job.label, words, job.weight)
        if job.codec is None or self._one_host:
            self._reduce_by_plan(call, job, buffer, local)
        else:
            self._reduce_compressed(call, job, buffer, local)
        if job.op == "mean" and self.size > 1:
            native.report_if_missing()

    def _plan(
        self,
        call: Header,
        job: Job,
        sizes: tuple[int, ...],
        dtype: np.dtype[Any],
        local: Sequence[Array] | None,
    ) -> Plan:
        plan = self._planner.plan(call, job, sizes, dtype, is_shared=local is not None)
        self._warn_if_private()
        return plan

    def _reduce_by_plan(
        self, call: Header, job: Job, buffer: Array | Chain, local: Sequence[Array] | None
    ) -> None:
        sizes = buffer.sizes if isinstance(buffer, Chain) else buffer.shape
        plan = self._plan(call, job, sizes, buffer.dtype, local)
        if local is not None and plan.route is Route.SHARED:
            is_finite = plan.run(call, job, local)
        else:
            arrays = buffer.arrays if isinstance(buffer, Chain) else [np.asarray(buffer)]
            is_finite = plan.run(call, job, arrays)
        self._count(job, plan.weights, plan.read_bytes, plan.written_bytes)
        if not is_finite:
            self._raise_not_finite(plan.weights, buffer)

    def _reduce_compressed(
        self, call: Header, job: Job, buffer: Array | Chain, local: Sequence[Array] | None
    ) -> None:
        of_buffer = self.topology, self.rank, buffer.size, buffer.dtype, self._scratch
        work = CompressedReduction(job, *of_buffer, self._mail)
        values = buffer
        if isinstance(job.codec, Compression) and job.codec.device is not None:
            values = job.codec.device.values
            local = [values]
        job = weighted(job, work.enter(call, values, local, self._handshake, self._board))
        work.weigh(job.weights)

        def barrier() -> None:
            self._board.show_found(not work.is_finite)
            self._handshake.host_barrier()

        try:
            with np.errstate(all="ignore"):
                if local is not None:
                    work.run(local)
                else:
                    staging = self._planner.staging_blocks(work.staging_bytes(), buffer.dtype)
                    self._warn_if_private()
                    chain = buffer if isinstance(buffer, Chain) else Chain([np.asarray(buffer)])
                    with _NO_BLOCK if chain is buffer else chain:
                        work.run_staged(chain, staging, barrier)
            # Each window of a staged reduction has ended with a barrier.
            if self.topology.most_neighbours > 1 and (local is not None or not buffer.size):
                barrier()
        except BaseException as error:
            self._handshake.fail(error)
            raise
        self._count(job, job.weights, work.held_bytes, work.held_bytes)
        # Each host writes the whole result, so its ranks know this without asking other hosts.
        has_neighbours = self.topology.most_neighbours > 1
        if not work.is_finite or (job.finite and has_neighbours and self._board.any_found()):
            # The values were finite when they were sent, so the result has overflowed.
            raise not_finite_error(self._mail.collect((0, 0)))

    def _count(
        self, job: Job, weights: Sequence[float], read: int, written: int
    ) -> tuple[int, int]:
        """Counts bytes in the memory of each other rank of this host; returns their totals."""
        if job.codec is not None and job.is_divided:
            return 0, 0
        ranks = self._board.ranks
        others = sources = len(ranks) - 1
        if 0.0 in weights:
            sources = sum(weights[rank] > 0 for rank in ranks if rank != self.rank)
        read = 0 if job.op is None else read * sources
        written = written * others if job.spread else 0
        self._host_read += read
        self._host_written += written
        return read, written

    def _raise_not_finite(self, weights: Sequence[float], buffer: Array | Chain) -> NoReturn:
        """Raises NotFiniteError on every rank, after a reduction with results that are not finite.

        Each rank still has its own values where the result is not finite, and checks them.
        """
        if isinstance(buffer, Chain):
            buffer = buffer.joined()
        is_read = weights[self.rank] > 0
        raise not_finite_error(self._mail.collect(not_finite(buffer) if is_read else (0, 0)))

    def _warn_if_private(self) -> None:
        if self._staging.failure is not None:
            self._warn_of_private_memory(self._staging.failure)

    @property
    def part(self) -> int:
        return 0

    def ranks_of(self, worker: int) -> Sequence[int]:
        return (worker,)

    def collect_ranks(self, value: Json, *, label: str = "") -> list[Json]:
        return self.collect(value, label=label)

    def within(self, value: Json, *, label: str = "") -> list[Json]:
        return [value]

    def weight_of(self, samples: float | None) -> float | None:
        return samples

    def as_one(self) -> AbstractContextManager[None]:
        return _NO_BLOCK

    def start(self, work: Callable[[Communicator], None]) -> Request:
        self._collective.require_open()
        return self._background.start(lambda: work(self))

    def split(self, color: int | None) -> Communicator:
        return self._split(color, Group) or NON_MEMBER

    def subgroup(self, members: Sequence[int], *, usual_deadline_s: float | None = None) -> Group:
        """A new group of these ranks, in this order. Unlike ``split``, only they call it.

        Args:
            usual_deadline_s: the new group's deadline, unless the user has set one.
        """
        first, *others = members
        number = np.array([self.transport.next_number])
        if self.rank == first:
            theirs = {rank: np.empty_like(number) for rank in others}
            self.exchange({}, theirs)
            number = np.max([number, *theirs.values()], axis=0)
            self.exchange(dict.fromkeys(others, number), {})
        else:
            self.exchange({first: number.copy()}, {first: number})
        patience = self._setting.patience
        patience = replace(patience, deadline_s=patience.deadline_s or usual_deadline_s)
        return Group(
            self.transport.split(members, int(number[0])),
            self.topology.restrict(members),
            [self._world_ranks[rank] for rank in members],
            digest(self._number, [*members], int(number[0])),
            replace(self._setting, patience=patience),
        )

    def _split[T](self, color: int | None, make: Callable[..., T]) -> T | None:
        """Calls ``make`` with the arguments of a ``Group`` of the ranks with this color."""
        with self._collective:
            if isinstance(color, bool | np.bool_):
                color = int(color)
            elif color is not None:
                color = whole_number("color", color, at_least=0)
            answers = self._collect(Header("split"), [color, self.transport.next_number])
            if color is None:
                return None
            members = [rank for rank, (theirs, _) in enumerate(answers) if theirs == color]
            return make(
                self.transport.split(members, max(number for _, number in answers)),
                self.topology.restrict(members),
                [self._world_ranks[rank] for rank in members],
                digest(self._number, self._handshake.sequence, color),
                self._setting,
            )


def _flattened(buffer: Any) -> Any:
    """A writeable array of any shape and strides as a flat one; other values are left to checks."""
    if not isinstance(buffer, np.ndarray) or (buffer.ndim == 1 and buffer.flags.c_contiguous):
        return buffer
    if not buffer.flags.writeable:
        raise ValueError("buffer must be writeable, got a read-only array")
    array = np.asarray(buffer)
    return array.ravel() if array.flags.carray else array.flatten()


def _write_back(flat: Array, buffer: Any) -> None:
    """Updates an array that ``_flattened`` has copied."""
    if not buffer.flags.carray:
        np.asarray(buffer)[...] = flat.reshape(buffer.shape)


@lru_cache(maxsize=1024)
def _words(
    count: int,
    dtype: np.dtype[Any],
    op: str | None,
    root: int | None,
    place: tuple[int, int] | None,
    has_update: bool,
    finite: bool,
    mix: float,
    codec: str | None,
) -> str:
    """What must be equal on all ranks in a reduction; ``place`` is an allocation and an offset."""
    words = [
        f"of {count} {dtype.name}",
        f"with op {op!r}" if op is not None else "",
        f"from root {root}" if root is not None else "",
        f"in allocation {place[0]:x} at byte {place[1]}" if place else "in private memory",
        "with an update" if has_update else "",
        "with finite results" if finite else "",
        f"with mix {mix}" if mix else "",
        f"with codec {codec}" if codec is not None else "",
    ]
    return " ".join(filter(None, words))
