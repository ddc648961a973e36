"""The small stages of a ``PostLocalSGDOptimizer``; ``core/stages.py`` has their order."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from localsgd.checks import checked_count
from localsgd.comm import Workers
from localsgd.core.averager import ModelAverager
from localsgd.core.options.gradient_stage import divide
from localsgd.core.options.optimizer_state import MeanState
from localsgd.core.options.warmup import is_warming_up
from localsgd.core.protocols import Correcting, InnerOptimizer, trained_by
from localsgd.core.stages import Calls, followed, preceded
from localsgd.lr import apply_rate

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

Closure = Callable[[], Any]


def adjust_hyperparameters(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """The inner optimizer steps with the tuner's hyperparameters; a closure sees the program's."""
    optim = training.optim
    core = training._core
    if core is None or not core.rule.policy.adjusts:
        return calls

    def unadjusted(closure: Closure) -> Any:
        with core.rule.policy.unadjusted():
            return closure()

    def step(closure: Closure | None = None) -> Any:
        with core.rule.policy.adjusting(optim):
            return calls.step() if closure is None else calls.step(partial(unadjusted, closure))

    return replace(calls, step=step)


def begin_with_arenas(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """The averager begins, or continues, with the arenas that the optimizer has now."""
    optim = training.optim
    core = training._core
    if core is None:
        return calls

    def begin() -> None:
        arenas = optim.arenas
        frozen = getattr(optim, "frozen", ())
        if not core.rule.has_begun_with(arenas, frozen=frozen):
            if not core.rule.trained.has_started:
                _check_untrained(optim, core)
            calls.hold(partial(core.continue_with, arenas, frozen=frozen))

    return replace(calls, begin=begin)


def follow_new_parameters(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """A flush includes parameters that were added since the last step."""
    core = training._core
    # In asynchronous training, following changed parameters is a separate flush.
    if core is None or not core.rule.is_collective:
        return calls

    def flush() -> object:
        if core.rule.trained.has_started:
            calls.begin()
        return calls.flush()

    return replace(calls, flush=flush)


def reset_if_left_out(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Resets the optimizer of a worker that a round has left out, unless it got the mean state."""
    core = training._core
    if core is None or (core.rule.is_collective and core.rule.guard.not_finite != "leave out"):
        return calls
    if any(isinstance(entry, MeanState) for entry in training.along):
        return calls

    def reset(had_round: object) -> None:
        if had_round and core.rule.rounds.watch.left_out:
            training._reset_state()

    return replace(
        calls,
        count=followed(calls.count, reset),
        sit_out=followed(calls.sit_out, reset),
        flush=followed(calls.flush, reset),
    )


def count_corrections(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """An optimizer such as SCAFFOLD's learns of each step that is counted."""
    optim = training.optim
    if not isinstance(optim, Correcting):
        return calls
    return replace(calls, count=preceded(partial(optim.count, training._core), calls.count))


def complete_gradients(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Calls the closure before gradients are divided by ``micro_batches``, or averaged.

    Invalid hyperparameters are refused before that, too, so that the gradients are unchanged.
    """
    optim = training.optim
    core = training._core
    has_stage = training.gradients is not None
    check_groups = getattr(optim, "checked_groups", list)

    def step(closure: Closure | None = None, *, micro_batches: int = 1) -> Any:
        if micro_batches == 1 and not has_stage and (core is None or not is_warming_up(core)):
            return calls.step() if closure is None else calls.step(closure)
        count = checked_count("micro_batches", micro_batches, at_least=1)
        loss = None if closure is None else closure()
        check_groups()
        if count > 1:
            for subset in trained_by(optim):
                divide(subset, count)
        calls.step()
        return loss

    skip = preceded(check_groups, calls.skip) if has_stage else calls.skip
    return replace(calls, step=step, skip=skip)


def skip_together(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """A worker of several ranks skips a step if one of them does."""
    averager = training.averager
    comm = getattr(averager, "comm", None)
    if not isinstance(comm, Workers):
        return calls

    def any_skips(skips: bool) -> bool:
        return any(comm.within(skips, label=f"step {averager.step + 1}"))

    def step(*args: Any, **kwargs: Any) -> Any:
        if any_skips(False):
            calls.skip()
            return None
        return calls.step(*args, **kwargs)

    return replace(calls, step=step, skip=preceded(partial(any_skips, True), calls.skip))


def set_rate(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Sets the learning rate of each step by ``rate``."""
    optim = training.optim
    averager = training.averager
    rate = training.rate
    if rate is None:
        return calls

    def apply() -> None:
        apply_rate(rate, averager.step, optim.param_groups)

    return replace(
        calls,
        step=preceded(apply, calls.step),
        skip=preceded(apply, calls.skip),
        sit_out=preceded(apply, calls.sit_out),
    )


def _check_untrained(optim: InnerOptimizer, averager: ModelAverager) -> None:
    """Raises ValueError if rounds would move a parameter that no optimizer trains."""
    listed = {name for subset in trained_by(optim) for name in subset.names}
    untrained = [
        n for arena in optim.arenas for n in arena if n not in arena.trainers and n not in listed
    ]
    if untrained and averager.rule.moves_unchanged:
        raise ValueError(
            f"no optimizer trains {untrained[0]!r}, but the codec or weight decay of rounds would "
            "change it: if it is frozen, put it into another Arena; if you update it yourself, "
            "add it to the optimizer in a group with lr=0"
        )
