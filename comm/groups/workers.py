"""``Workers``: workers that are several ranks each, for models that are too large for one device.

Every rank has a part of its worker's model. Buffers are averaged among the ranks with the same
part. After each call, all ranks compare whether it has failed, so that a call fails for a whole
worker.
"""

from __future__ import annotations

import operator
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Literal, NoReturn, cast

from ..changes import Change
from ..communicator import Communicator, Json, Transport
from ..errors import MismatchError, NotFiniteError, NoWeight, RankFailure, name_ranks, require_equal
from ..traffic import Traffic
from .connect import Replacement
from .conversion import CommLike, is_mpi_comm, workers_of
from .group import Group
from .nonmember import NON_MEMBER
from .parts import Parts

# Errors that a call raises on all ranks with the same part, so that these can tell the others.
_SHARED = {
    error.__name__: error for error in (MismatchError, NoWeight, NotFiniteError, MemoryError)
}


class _Block(threading.local):
    """The state of a thread's ``as_one`` block.

    Attributes:
        is_open: whether the thread is in such a block.
        known: the last error that was sent to all ranks.
    """

    is_open = False
    known: Exception | None = None


class Workers(Group):
    """A communicator whose members are workers of several ranks.

    ``rank``, ``size`` and ``topology`` are those of workers. Buffers are exchanged among the ranks
    with the same part of the model, and their length may depend on the part. Each worker has one
    JSON value, which must be equal on its ranks. A call that fails on one rank fails on all ranks
    of all workers, except for ``exchange`` and ``sendrecv``, in which not all ranks take part.

    With pipeline parallelism in PyTorch, create the ``PipelineStage`` before the optimizer, or say
    how many consecutive ranks a worker has: ``comm=Workers.of(2, world())``. If you create an
    averager yourself, or save only modules with ``Checkpoints``, pass
    ``comm=localsgd.torch.workers(model)``. In numpy, each rank makes an ``Arena`` of its part, with
    ``Workers.of(2)`` as the communicator.

    Compression treats each part as a separate tensor. With fault tolerance, a worker that loses a
    rank is lost, and cannot be replaced.

    Attributes:
        ranks: the communicator of all ranks, as given.
        inside: a communicator of this worker's ranks, in the order of their parts, for your own
            messages.
        parts: the worker and the part of every rank.
    """

    def __init__(
        self,
        ranks: CommLike | None = None,
        *,
        worker: int,
        part: int,
        samples: Literal["each", "same"] = "each",
    ) -> None:
        """Collective over ``ranks``.

        Args:
            ranks: all ranks; None means ``localsgd.world()``.
            worker: the number of this rank's worker; workers are numbered in the order of ranks.
            part: the number of this rank's part; every worker must have the same parts.
            samples: "each" if the ranks of a worker train on different samples, as with FSDP: their
                numbers are added. "same" if they all train on the same ones, as in tensor
                parallelism.

        Raises:
            TypeError: if ``ranks`` is not a communicator of ranks.
            ValueError: on every rank, if these are not several workers with the same parts.
        """
        everybody = _group(ranks)
        parts = Parts.of(everybody.collect([_plain(worker), _plain(part), samples]))
        if parts.size == 1 < everybody.size:
            raise ValueError(
                f"the {everybody.size} ranks must be several workers, got one: start the job with "
                f"{2 * everybody.size} ranks or a larger multiple"
            )
        self._connect(everybody, parts)

    @classmethod
    def of(
        cls,
        count: int,
        ranks: CommLike | None = None,
        *,
        samples: Literal["each", "same"] = "each",
    ) -> Workers:
        """Makes workers of ``count`` consecutive ranks each; the first has ranks 0 to count - 1.

        Collective over ``ranks``.

        Raises:
            TypeError: if ``ranks`` is not a communicator of ranks.
            ValueError: on every rank, if ``count`` does not divide the number of ranks.
        """
        everybody = _group(ranks)
        counts = everybody.collect([_plain(count)])
        for rank, (found,) in enumerate(counts):
            if not isinstance(found, int) or found < 1 or everybody.size % found:
                raise ValueError(
                    f"the number of ranks must be a multiple of the ranks per worker, got "
                    f"{everybody.size} ranks and {found} per worker on rank {rank}"
                )
        worker, part = divmod(everybody.rank, count)
        return cls(everybody, worker=worker, part=part, samples=samples)

    def _connect(self, ranks: Group, parts: Parts) -> None:
        """Connects the ranks; collective."""
        worker, part = parts.place_of(ranks.rank)
        # All parts must be divided into the same shards, so all need the same topology.
        topology = parts.topology(ranks.topology)

        def join(transport: Transport, _: object, *others: Any) -> None:
            Group.__init__(self, transport, topology, *others)

        ranks._split(part, join)
        self.ranks: Communicator = ranks
        self._part, self.parts = part, parts
        self.inside, self._block = ranks.split(worker), _Block()
        # Separate groups, since the program may send messages while this class communicates in the
        # background.
        self._all, self._own = cast(Group, ranks.split(0)), ranks.split(worker)
        # The group of ``same_part``, once there is one. If it stayed open after a loss, the
        # remaining ranks would fail when they end.
        self._alike: list[Communicator] = []

    @property
    def _others(self) -> Sequence[Group]:
        return [cast(Group, group) for group in (self._own, self._all, self.inside, *self._alike)]

    @property
    def part(self) -> int:
        return self._part

    def ranks_of(self, worker: int) -> Sequence[int]:
        return self.parts.members[worker]

    def within(self, value: Json, *, label: str = "") -> list[Json]:
        try:
            # Does not wait for the background, where nothing calls it.
            return self._own.collect(value, label=label)
        except MismatchError as error:
            named = MismatchError(self._with_names(error, self.ranks_of(self.rank)))
            self._all.fail(named)
            raise named from None

    def weight_of(self, samples: float | None) -> float | None:
        found = [count for count in self.within(samples, label="samples") if count is not None]
        if not found:
            return None
        return sum(found) if self.parts.samples == "each" else max(found)

    @contextmanager
    def as_one(self) -> Iterator[None]:
        block = self._block
        if block.is_open:
            yield
            return
        error: Exception | None = None
        block.is_open = True
        try:
            yield
        except BaseException as found:
            if found is block.known:
                raise
            if type(found).__name__ not in _SHARED and found is not self._handshake.told:
                # The others may be waiting for this rank, so it must not wait for them.
                self._all.fail(found)
                raise
            error = cast(Exception, found)
        finally:
            block.is_open = False
        self._exchange(None, "", error)

    def collect_ranks(self, value: Json, *, label: str = "") -> list[Json]:
        return self._exchange(value, label, None)

    def _exchange(self, value: Json, label: str, error: Exception | None) -> list[Json]:
        """Exchanges a value between all ranks; if one sends an error, all raise it."""
        self._background.drain()
        try:
            answers = self._all.collect(
                [label, value, None if error is None else self._as_json(error)]
            )
        except RankFailure:
            if error is None:
                raise
            raise error from None
        if error is not None and error is self._handshake.told:
            raise error
        for _, _, failure in answers:
            if failure is not None:
                name, *given = failure
                self._block.known = _SHARED[name](*given)
                raise self._block.known
        if any(entry[0] != label for entry in answers):
            labels = [entry[0] or "the end of a call" for entry in answers]
            self._block.known = MismatchError(f"all ranks must do the same, got {labels}")
            raise self._block.known
        return [entry[1] for entry in answers]

    def _as_json(self, error: Exception) -> Json:
        """Converts an error of the ranks with this part for the other ranks."""
        if error is self._handshake.told:
            what = f"{type(error).__name__}: {error}"
            error = MismatchError(f"rank {self.rank} made an invalid call: {what}")
        found = [error.found] if isinstance(error, NotFiniteError) else []
        return [type(error).__name__, self._with_names(error, self._ranks_of_part), *found]

    @property
    def _ranks_of_part(self) -> Sequence[int]:
        """The ranks with this part, one of each worker."""
        return [ranks[self.part] for ranks in self.parts.members]

    def _with_names(self, error: Exception, ranks: Sequence[int]) -> str:
        """The message of an error, with the ranks' numbers replaced by those among all ranks."""

        def name(match: re.Match[str]) -> str:
            return self.parts.names([ranks[int(number)] for number in match[1].split(", ")])

        return re.sub(r"(?<![\w-])ranks? (\d+(?:, \d+)*)(?! of worker)", name, str(error))

    def collect(self, value: Json, *, label: str = "") -> list[Json]:
        return self.parts.values(self.collect_ranks(value, label=label))

    def agree(self, value: Json, what: str) -> None:
        require_equal(self.collect_ranks(value, label=what), what)

    def barrier(self) -> None:
        self.collect_ranks(None, label="barrier")

    def split(self, color: int | None) -> Communicator:
        self.collect(_plain(color), label="split")
        ranks = self._all.split(color)
        if ranks is NON_MEMBER:
            return NON_MEMBER
        made = Workers.__new__(Workers)
        place = [self.rank, self.part, self.parts.samples]
        made._connect(cast(Group, ranks), Parts.of(ranks.collect(place)))
        return made

    @property
    def traffic(self) -> Traffic:
        return super().traffic + self._all.traffic + self._own.traffic

    def close(self) -> None:
        super().close()
        for group in self._others:
            group.close()

    def __repr__(self) -> str:
        return (
            f"<Workers: worker {self.rank} of {self.size}, part {self.part} of "
            f"{len(self.ranks_of(0))}>"
        )

    def continue_without(self, ranks: Sequence[int]) -> None:
        try:
            super().continue_without(ranks)
        except RankFailure as error:
            named = self._with_names(error, self._ranks_of_part)
            raise RankFailure(named, error.ranks) from None

    def _require_growable(self) -> NoReturn:
        # All ranks of a worker would have to start together.
        raise RankFailure(
            "workers of several ranks cannot join a running job: let the launcher restart the job "
            "from a checkpoint",
            [],
        )

    @property
    def started_as(self) -> Sequence[int]:
        """Like ``Communicator.started_as``, for all ranks."""
        return self.ranks.started_as

    def shrink(self, *, silent: Sequence[int] = ()) -> Change:
        """Like ``Communicator.shrink``; if a worker has lost a rank, its other ranks end, too."""
        everybody, before, topology = cast(Group, self.ranks), self.parts.members, self.topology
        for group in (self, *self._others):
            # Ranks that wait for this one must call ``shrink``, too.
            group.fail(RankFailure("this rank continues without the lost ranks", []))
        self._background.drain()
        change = everybody.shrink()
        while True:
            left = {rank: index for index, rank in enumerate(change.numbers)}
            whole = [worker for worker, ranks in enumerate(before) if left.keys() >= {*ranks}]
            if self.rank not in whole:
                lost = [rank for rank in before[self.rank] if rank not in left]
                raise RankFailure(
                    f"this rank ends, since its worker has lost {name_ranks(lost)}", []
                )
            if sum(len(before[worker]) for worker in whole) == len(left):
                break
            change = change.then(everybody.shrink())
        remaining = tuple(tuple(left[rank] for rank in before[worker]) for worker in whole)
        part, memory_of = self.part, change.memory_of
        self.close()
        self._connect(everybody, Parts(remaining, self.parts.samples))
        return Change(
            topology,
            tuple(whole),
            lambda buffer, worker: memory_of(buffer, before[worker][part]),
        )


def all_ranks(comm: Communicator) -> Communicator:
    """The group of all ranks of these workers; if each worker is one rank, the group itself."""
    return comm.ranks if isinstance(comm, Workers) else comm


def same_part(comm: Communicator) -> Communicator:
    """A group of the ranks with the same part of the model; ``comm`` if all are whole. Collective.

    Its ranks pass their own JSON values, and fail on their own.
    """
    if not isinstance(comm, Workers):
        return comm
    comm._alike = comm._alike or [comm.ranks.split(comm.part)]
    return comm._alike[0]


def _group(ranks: CommLike | None) -> Group:
    """The group that a user gave for all ranks."""
    given = workers_of(ranks) if ranks is None or is_mpi_comm(ranks) else ranks
    if isinstance(given, Replacement):
        return given.group
    if not isinstance(given, Group) or isinstance(given, Workers):
        raise TypeError(f"ranks must be a communicator of ranks, as world() returns, got {given!r}")
    return given


def _plain(value: object) -> Json:
    """Converts a number from the user so that it can be sent."""
    is_number = hasattr(value, "__index__") and not isinstance(value, bool)
    return operator.index(cast(int, value)) if is_number else repr(value)
