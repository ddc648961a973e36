"""``Guard``: detects NaN, infinity, and workers whose parameters differ after a round.

Rounds check the numbers while they average them (``finite`` of ``Communicator.allreduce``).
They are checked before the round if workers may be left out, or if their changes are combined in
another way.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from localsgd.arrays import Arena
from localsgd.checks import (
    agreed_among,
    caller_level,
    difference_of,
    lines_of_values,
    words_of,
)
from localsgd.comm import MismatchError, NotFiniteError
from localsgd.comm.communicator import Communicator
from localsgd.comm.errors import name_ranks
from localsgd.core.companions import has_come_due
from localsgd.core.deciding import is_fixed
from localsgd.core.schedules import Schedule
from localsgd.store import Flat

if TYPE_CHECKING:
    from localsgd.core.rounds import Due

type NotFinitePolicy = Literal["raise", "leave out"]
_POLICIES = ("raise", "leave out")


@dataclass(frozen=True)
class Guard:
    """The checks of an averager in its rounds.

    "leave out" costs a latency per round, and a warning names the affected worker. ``AutoSGD`` also
    leaves out its gradients, and ``SCAFFOLD`` refuses the option. ``guard=None`` checks nothing,
    which saves a little time.

    Attributes:
        not_finite: what to do if a worker has NaN or infinity. "raise" raises ``NotFiniteError`` on
            every rank: finite values are averaged, and the others do not change on any worker.
            "leave out" continues with the mean of the other workers, which the affected worker
            gets, too; the state of its optimizer is reset. If all workers are affected, this is
            still an error.
        verify: after which rounds workers compare digests of their parameters, as in
            ``every(100)``; also in every flush. None: never.
    """

    not_finite: NotFinitePolicy | None = "raise"
    verify: Schedule | None = None

    def __post_init__(self) -> None:
        if self.not_finite is not None and self.not_finite not in _POLICIES:
            raise ValueError(
                f"not_finite must be one of {', '.join(_POLICIES)}, or None, got "
                f"{self.not_finite!r}"
            )
        if self.verify is not None and not is_fixed(self.verify):
            raise TypeError(f"verify must have due(step), as every(8) has, got {self.verify!r}")


RAISING = Guard()


class Watch:
    """Applies the guard of one averager.

    Attributes:
        guard: the settings.
        left_out: whether this worker was left out of the last round.
    """

    def __init__(self, guard: Guard | None, comm: Communicator) -> None:
        """Collective: the guard must be equal on all ranks."""

        def prepare() -> Guard:
            if guard is not None and not isinstance(guard, Guard):
                raise TypeError(f"guard must be a Guard or None, got {guard!r}")
            return Guard(None) if guard is None else guard

        def lines(made: Guard) -> list[str]:
            return [repr(made.not_finite), words_of(made.verify)]

        self.guard = agreed_among(comm, "guards", prepare, lines)
        self.left_out = False

    def look(
        self, group: Communicator, params: Sequence[Flat], weight: float | None, label: str
    ) -> float | None:
        """Checks all parameters before a round; returns this worker's weight in it.

        Collective unless there is nothing to check. If it raises, nothing has changed.
        """
        if self.guard.not_finite is None:
            return weight
        gives, leaves_out = weight is None or weight > 0, self.guard.not_finite == "leave out"
        # A worker without weight does no harm, but its optimizer's state must be reset, too.
        found = ((*buffer.not_finite(), buffer) for buffer in params if gives or leaves_out)
        own = [[count, first, _name_of(first, buffer)] for count, first, buffer in found if count]
        reports = group.collect_ranks([gives, own], label=label)
        places = [(worker, rank) for worker in range(group.size) for rank in group.ranks_of(worker)]
        counts, words = [(0, 0)] * group.size, list[str]()
        for worker, rank in reversed(places):
            where = f"rank {rank}" + f" of worker {worker}" * (len(reports) > group.size)
            for count, first, name in reports[rank][1][:1]:
                counts[worker] = count, first
                words.insert(0, _words(count, where, name))
        if not words:
            return weight
        error = _error("; ".join(words), counts, label)
        if not leaves_out or len(error.ranks) == group.size:
            raise error
        if not any(reports[rank][0] for worker, rank in places if worker not in error.ranks):
            # Only workers without weight remain, such as those whose data has ended.
            weight = None
        return self._without(group, error.ranks, weight, error)

    def verify(self, arenas: Sequence[Arena], due: Due) -> None:
        """After rounds chosen by the guard, compares the parameters of the workers. Collective.

        Raises:
            MismatchError: on every rank, naming the first parameter that differs.
        """
        schedule = self.guard.verify
        if schedule is None or not (
            due.kind == "flush" or has_come_due(schedule, due.before, due.step)
        ):
            return
        lines = [
            line
            for arena in arenas
            for line in lines_of_values("parameter", arena.layout.views(arena.read()))
        ]
        difference = difference_of(due.group, lines)
        if difference is not None:
            raise MismatchError(
                f"parameters must be equal after the {due.kind} after step {due.step}, got "
                f"{difference}"
            )

    def _without(
        self, group: Communicator, ranks: Sequence[int], weight: float | None, error: Exception
    ) -> float:
        """Leaves these ranks out of the rest of the round, and warns."""
        mine = group.rank in ranks
        self.left_out = self.left_out or mine
        if mine or group.rank == 0:
            who = [rank for worker in ranks for rank in group.ranks_of(worker)]
            warnings.warn(
                f"{name_ranks(who)} left out of a round, since {error}",
                stacklevel=caller_level(),
            )
        if mine:
            return 0.0
        return 1.0 if weight is None else weight


def named_error(found: NotFiniteError, buffer: Flat, label: str) -> NotFiniteError:
    """The same error, with names of parameters."""
    given = [
        _words(found.found[rank][0], f"rank {rank}", _name_of(found.found[rank][1], buffer))
        for rank in found.ranks
    ]
    words = "; ".join(given) or f"the mean of finite values overflows in {list(buffer.names)}"
    return _error(words, found.found, label)


def _error(words: str, found: Sequence[tuple[int, int]], label: str) -> NotFiniteError:
    where = label or "a round"
    return NotFiniteError(
        f"parameters must be finite, got NaN or infinity in {where}: {words}", found
    )


def _words(count: int, where: str, name: str) -> str:
    return f"{count} value{'s' * (count > 1)} on {where}, the first in {name}"


def _name_of(element: int, buffer: Flat) -> str:
    """The parameter of a buffer's element, and the element's number in it."""
    for name in buffer.names:
        place = buffer.slice_of(name)
        if place.start <= element < place.stop:
            return f"{name!r} (number {element - place.start})"
    return f"number {element}"
