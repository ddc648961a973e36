"""The stages by which a ``Survival`` runs the collectives of a training."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from localsgd.core.listeners import watched_flush
from localsgd.core.stages import Calls

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer


def repeat_after_losses(
    training: PostLocalSGDOptimizer,
    calls: Calls,
    within: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> Calls:
    """Repeats each collective in which a worker is lost; ``within`` is a block around it."""
    survival = training.survival
    core = training._core_for("survival")
    if survival is None:
        return calls

    def hold(work: Callable[[], Any]) -> Any:
        with within():
            return survival.hold(work)

    def count() -> object:
        communicates = core.is_due() or not training._has_begun()
        return hold(calls.count) if communicates else calls.count()

    def flush() -> object:
        with watched_flush():
            return hold(calls.flush)

    return replace(calls, hold=hold, count=count, flush=flush, mean=partial(hold, calls.mean))


def welcome_workers(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Lets waiting workers join after each round of all workers."""
    survival = training.survival
    core = training._core_for("survival")
    if survival is None:
        return calls

    def count() -> object:
        is_of_all = core.rule.next_group() is core.comm
        had_round = calls.count()
        if is_of_all:
            survival.welcome()
        return had_round

    return replace(calls, count=count)
