"""Gives a numpy ``PostLocalSGDOptimizer`` its options, which the core's other files do not know."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from localsgd.comm import NON_MEMBER
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion
from localsgd.core.options import stages
from localsgd.core.options.array_weights import ArrayWeights
from localsgd.core.options.gradient_stage import GradientStage
from localsgd.core.options.metrics import metrics_of
from localsgd.core.options.optimizer_state import State, companions
from localsgd.core.options.own_optimizer import OwnOptimizer
from localsgd.core.options.several_optimizers import as_one, has_plain_arrays, optimizers_in
from localsgd.core.options.uneven import uneven
from localsgd.core.options.warmup import average_in_step
from localsgd.core.options.write_detector import WriteDetector
from localsgd.core.options.writes import Writes
from localsgd.core.protocols import Correcting
from localsgd.core.refusals.inner_steps import watch_inner_steps
from localsgd.core.refusals.sharing import SharingCheck
from localsgd.core.stages import Stage
from localsgd.lr import Rate, begin_rate

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

__all__ = [
    "COMMON_STAGES",
    "GradientStage",
    "OwnOptimizer",
    "Rate",
    "State",
    "WriteDetector",
    "attach_options",
    "checked_optimizer",
    "metrics_of",
    "optimizers_to_watch",
    "uneven",
]

# Those that torch's wrapper has, too.
COMMON_STAGES: dict[str, Stage] = {
    "tuning": stages.adjust_hyperparameters,
    "new_parameters": stages.follow_new_parameters,
    "left_out": stages.reset_if_left_out,
    "corrections": stages.count_corrections,
    "rate": stages.set_rate,
}


def checked_optimizer(optim: Any, gradients: GradientStage | None) -> Any:
    """The inner optimizer for the constructor's argument; raises TypeError if there is none."""
    if not has_plain_arrays(optim):
        return as_one(optim)
    if gradients is not None:
        raise TypeError(
            "gradients= needs an optimizer of localsgd.optim, got a "
            f"{type(optim).__name__}: leave it out, and the warm-up averages parameters; or "
            "call localsgd.average_parameters(gradients, averager.comm) in each of its steps"
        )
    return optim


def attach_options(training: PostLocalSGDOptimizer, state: State) -> None:
    """Checks the options of a new wrapper on all ranks, and attaches its stages. Collective."""
    attached: dict[str, Stage] = {
        **COMMON_STAGES,
        "gradients": average_in_step,
        "worker_ranks": stages.skip_together,
        "sharing": SharingCheck(training.averager),
    }
    if has_plain_arrays(training.optim):
        own = training._own_optimizer = OwnOptimizer(training.optim, training._core)
        del attached["tuning"]
        attached.update(own_optimizer=own.watch_arrays, begin=own.begin_with_arrays)
    else:
        attached.update(begin=stages.begin_with_arenas, closure=stages.complete_gradients)
    for name, stage in attached.items():
        training._stages.attach(name, stage)

    options = training.gradients, training.buffers, training.rate
    has_options = state != "local" or any(option is not None for option in options)
    if has_options or training._core is not None:
        core = training._core_for("options")
        *others, last = optimizers_in(training.optim)
        along: list[Companion] = []
        for optim in others:
            along += companions(core, optim, state, None, None, None)
        training.along = along + companions(core, last, state, *options)
        core.rule.check_companions(training.along)
        if training.rate is not None:
            begin_rate(training.optim.param_groups)
        if core.rule.is_collective and (core.rule.keeps_arrays or training.gradients is not None):
            _watch_writes(training, core)
        if core.rule.has_joined:
            training._stages.calls.begin()
    watch_inner_steps(training, optimizers_to_watch(training))


def _watch_writes(training: PostLocalSGDOptimizer, core: ModelAverager) -> None:
    writes = Writes(core, ArrayWeights(core, training.optim, training._own_optimizer))
    training._writes = writes.detector
    training._stages.attach("writes", writes)
    training._stages.attach("announced_writes", writes.announce_with_gradients)


def optimizers_to_watch(training: PostLocalSGDOptimizer) -> Sequence[Any]:
    """The optimizers that the program has passed; none outside of the group."""
    if training._core is not None and training._core.comm is NON_MEMBER:
        return []
    if isinstance(training.optim, Correcting):
        return [getattr(training.optim, "_optim", training.optim)]
    return optimizers_in(training.optim)
