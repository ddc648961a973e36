"""Compares an averager's arguments on all ranks, and builds the rule that they ask for."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypedDict

from localsgd.checks import agreed_among, agreed_at_once, compare_program, words_of
from localsgd.comm import Codec
from localsgd.comm.communicator import Communicator
from localsgd.core.counting import Counting
from localsgd.core.deciding import DecidingSchedule
from localsgd.core.guard import Guard, Watch
from localsgd.core.mean import Mean
from localsgd.core.rounds import Rounds
from localsgd.core.rule import Rule, Setup
from localsgd.core.schedules import Schedule, check_is_schedule
from localsgd.outer import OuterOptimizer

if TYPE_CHECKING:
    from localsgd.core.options.merges import Merge as Merge
    from localsgd.core.options.participation import Participation as Participation

type MakeRule = Callable[[Setup], Rule]


class Options(TypedDict, total=False):
    """The options that most averagers have; ``ModelAverager`` explains them."""

    outer: OuterOptimizer | None
    compress: Codec | None
    error_feedback: bool
    guard: Guard | None
    merge: Merge | None


def agreed_schedule[S: Schedule](comm: Communicator, prepare: Callable[[], S]) -> S:
    """Makes a schedule with ``prepare``, and checks that it is valid and equal on all workers."""
    return agreed_among(comm, "schedules", prepare, _lines)


def agreed_setup(
    name: str,
    schedule: Schedule,
    comm: Communicator,
    *,
    has_default_comm: bool,
    outer: OuterOptimizer | None,
    compress: Codec | None,
    error_feedback: bool,
    participation: Participation | None,
    guard: Guard | None,
    merge: Merge | None,
) -> Setup:
    """Collective. Ranks also compare the options that are off, since one may have them on."""
    from localsgd.core.options.compressed_rounds import CompressedRounds
    from localsgd.core.options.merges import checked_merge
    from localsgd.core.options.participation import checked_participation

    with agreed_at_once(comm):
        agreed_schedule(comm, lambda: _restarted(schedule))
        agreed_among(
            comm, "participations", lambda: checked_participation(participation, comm), _lines
        )
        watch = Watch(guard, comm)
        agreed_among(comm, "outer optimizers", lambda: _check_outer(outer), lambda _: [repr(outer)])
        CompressedRounds(compress, comm, error_feedback=error_feedback).agree(outer)
        method = agreed_among(
            comm, "merges", lambda: checked_merge(merge, comm, compress, name), _lines
        )
    compare_program(comm)
    counting = Counting(comm, schedule, participation)
    rounds = Rounds(counting, watch)
    return Setup(name, counting, rounds, has_default_comm, outer, compress, error_feedback, method)


def default_rule(setup: Setup) -> Rule:
    if setup.outer is None and setup.compress is None and setup.merge is None:
        return Mean(setup)
    from localsgd.core.options.anchored import AnchoredMean

    return AnchoredMean(setup)


def _restarted(schedule: Schedule) -> Schedule:
    check_is_schedule(schedule)
    if isinstance(schedule, DecidingSchedule):
        schedule.restart()
    return schedule


def _check_outer(outer: object) -> None:
    if outer is not None and not isinstance(outer, OuterOptimizer):
        raise TypeError(f"outer must be an optimizer of localsgd.outer, got {outer!r}")


def _lines(argument: object) -> list[str]:
    return [words_of(argument)]
