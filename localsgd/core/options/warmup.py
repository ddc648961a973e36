"""The stage that keeps numpy workers equal in a warm-up, and follows a ``GradientStage``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from localsgd.comm import NON_MEMBER
from localsgd.core.averager import ModelAverager
from localsgd.core.options.gradient_stage import GradientStage, average_gradients, warmup_of
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.plan import is_builtin
from localsgd.core.protocols import trained_by
from localsgd.core.refusals.replicas import require_equal_start
from localsgd.core.stages import Calls, discard_gradients
from localsgd.optim import Optimizer

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer


def is_warming_up(core: ModelAverager) -> bool:
    """Whether the next step is in a warm-up of several workers."""
    counting = core.counting
    if counting.step >= getattr(counting.schedule, "warmup_steps", 0):
        return False
    return core.rule.is_collective and core.comm is not NON_MEMBER and core.comm.size > 1


def average_in_step(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Averages as ``gradients`` says; without it, only in the warm-up."""
    if training.gradients is not None:
        return _with_gradient_stage(training, calls, training.gradients)
    if training._core is None:
        return calls
    # Other optimizers may not use ``arena.grad``.
    reads_arenas = all(
        isinstance(optim, Optimizer) or is_builtin(type(optim))
        for optim in optimizers_in(training.optim)
    )
    if reads_arenas:
        return _during_warmup(training._core, calls, _with_mean_gradients(training, calls))
    return _during_warmup(training._core, calls, _with_mean_parameters(training, calls))


def _with_gradient_stage(
    training: PostLocalSGDOptimizer, calls: Calls, stage: GradientStage
) -> Calls:
    optim = training.optim
    core = training._core_for("gradients")

    def step(*, skip: bool = False) -> None:
        trained = trained_by(optim) if stage.clips else ()
        core.rule.policy.before_gradients(calls.hold)
        calls.begin()
        _require_equal_start(core, optim, calls)
        average = partial(stage.average, optim.arenas, core, skip=skip, trained=trained)
        with core.rule.policy.communicating():
            has_gradient = average() if stage.group_due(core) is None else calls.hold(average)
        if has_gradient:
            calls.step()
        else:
            discard_gradients(optim)

    return replace(calls, step=step, skip=partial(step, skip=True))


def _during_warmup(core: ModelAverager, calls: Calls, in_warmup: Calls) -> Calls:
    counting = core.counting

    def step(*args: Any, **kwargs: Any) -> Any:
        # The first test spares the steps after the warm-up a call.
        if counting.step < getattr(counting.schedule, "warmup_steps", 0) and is_warming_up(core):
            return in_warmup.step(*args, **kwargs)
        return calls.step(*args, **kwargs)

    def skip() -> object:
        return in_warmup.skip() if is_warming_up(core) else calls.skip()

    return replace(calls, step=step, skip=skip)


def _with_mean_gradients(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Steps with the mean of the gradients; the first round still gets all samples."""
    optim = training.optim
    core = training._core_for("warm-up")

    def step(*, skip: bool = False) -> None:
        samples = core.counting.samples_of_step
        if skip:
            core.counting.take_back()
        _require_equal_start(core, optim, calls)
        average = partial(average_gradients, core.comm, optim.arenas, core, samples, skip=skip)
        if calls.hold(average):
            calls.step()
        else:
            discard_gradients(optim)

    return replace(calls, step=step, skip=partial(step, skip=True))


def _with_mean_parameters(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Sets the parameters to their mean after each step, without a round."""
    core = training._core_for("warm-up")
    params, _ = training._params_for_averager()

    def step(*args: Any, **kwargs: Any) -> Any:
        result = calls.step(*args, **kwargs)
        calls.hold(partial(_average_parameters, core, params, core.counting.samples_of_step))
        return result

    def skip() -> None:
        calls.skip()
        calls.hold(partial(_average_parameters, core, params, 0))

    return replace(calls, step=step, skip=skip)


def _average_parameters(
    core: ModelAverager, params: Callable[[], Any], samples: int | None
) -> None:
    weight = core.comm.weight_of(1 if samples is None else samples)
    label = f"step {core.step + 1} of the warm-up"
    with core.rule.policy.communicating(), core.rule.as_arenas(params(), core.comm) as arenas:
        core.rule.rounds.average(core.comm, core.rule.trained.of(arenas), weight, label)


def _require_equal_start(core: ModelAverager, optim: Any, calls: Calls) -> None:
    """Equal gradients would keep unequal workers apart for the whole warm-up. Collective."""
    if core.step == 0 and warmup_of(core) and core.comm is not NON_MEMBER:
        calls.hold(partial(require_equal_start, core.comm, optim.arenas))
