"""Checks an averager's arguments on all ranks, and builds its engine from them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from localsgd.checks import agreed_among, agreed_at_once, compare_program, words_of
from localsgd.comm import Codec
from localsgd.comm.communicator import Communicator
from localsgd.core.counting import Counting, Ledger
from localsgd.core.engine import Engine
from localsgd.core.guard import Guard, Watch
from localsgd.core.options.compressed_rounds import CompressedRounds
from localsgd.core.options.kept_arrays import KeptArrays
from localsgd.core.options.merges import Merge, Merges, checked_merge
from localsgd.core.options.participation import Participation, checked_participation
from localsgd.core.rounds import Rounds
from localsgd.core.schedules import Schedule
from localsgd.core.supports import Supports
from localsgd.outer import OuterOptimizer

S = TypeVar("S", bound=Schedule)


def agreed_schedule(comm: Communicator, prepare: Callable[[], S]) -> S:
    """Makes a schedule with ``prepare``, and checks that it is valid and equal on all workers."""
    return agreed_among(comm, "schedules", prepare, _lines)


def build_engine(
    comm: Communicator,
    prepare_schedule: Callable[[], Schedule],
    *,
    name: str,
    supports: Supports,
    arrays_type: type[KeptArrays],
    ledger: Ledger,
    ends_equal: bool,
    outer: OuterOptimizer | None,
    compress: Codec | None,
    error_feedback: bool,
    participation: Participation | None,
    guard: Guard | None,
    merge: Merge | None,
) -> Engine:
    """Collective; the arguments from ``outer`` on are those of ``ModelAverager``.

    Args:
        name, supports, arrays_type, ledger: describe the averager's class.
        ends_equal: whether the workers are equal after a round.
    """
    with agreed_at_once(comm):
        schedule = agreed_schedule(comm, prepare_schedule)
        chosen = agreed_among(
            comm, "participations", lambda: checked_participation(participation, comm), _lines
        )
        watch = Watch(guard, comm, supports, name)
        agreed_among(comm, "outer optimizers", lambda: _check_outer(outer), lambda _: [repr(outer)])
        compressed = CompressedRounds(compress, comm, error_feedback=error_feedback)
        compressed.agree(outer)
        method = agreed_among(
            comm, "merges", lambda: checked_merge(merge, comm, compress, name), _lines
        )
    compare_program(comm)

    counting = Counting(comm, schedule, chosen, ledger)
    rounds = Rounds(counting, watch, equal=ends_equal)
    has_mean = supports.update_of and merge is None
    arrays = arrays_type(comm, rounds, outer, compressed, steps_in_mean=has_mean)
    engine = Engine(counting, rounds, arrays)
    if method is not None:
        arrays.merges = Merges(comm, method, outer, arrays.counts)
        if supports.update_of:
            engine.state.declare(arrays.merges.key, arrays.merges.kept)
    return engine


def _check_outer(outer: object) -> None:
    if outer is not None and not isinstance(outer, OuterOptimizer):
        raise TypeError(f"outer must be an optimizer of localsgd.outer, got {outer!r}")


def _lines(argument: object) -> list[str]:
    return [words_of(argument)]
