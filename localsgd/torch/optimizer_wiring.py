"""Gives torch's ``PostLocalSGDOptimizer`` its options, which the adapter's files do not know."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from localsgd.comm import NON_MEMBER
from localsgd.core.companions import Companion
from localsgd.core.optimizer_wiring import COMMON_STAGES, Rate, State
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.stages import Stage
from localsgd.lr import begin_rate
from localsgd.torch.gradients.mirror import Mirror
from localsgd.torch.model import ModuleBuffers, check_optimizer, check_workers
from localsgd.torch.model.adoption import adopt_as_it_is, check_model
from localsgd.torch.options.checkpointing import (
    ignore_making_state,
    is_checkpointing,
    with_mark,
    without_mark,
)
from localsgd.torch.options.closures import begin_after_closure
from localsgd.torch.options.compiler import UntracedStages, run_eagerly
from localsgd.torch.options.distributed_states import without_incomplete_averager
from localsgd.torch.options.first_steps import FirstSteps
from localsgd.torch.options.hooks import call_step_hooks, hide_adjustments
from localsgd.torch.options.optimizer_state import companions, is_schedule_free, reset_state
from localsgd.torch.options.scaler import follow_scaler
from localsgd.torch.options.several_optimizers import as_one
from localsgd.torch.options.synchronous import follow_backward_passes
from localsgd.torch.options.tracking import NOTES, Tracking
from localsgd.torch.options.uneven import uneven
from localsgd.torch.selecting import params_in

if TYPE_CHECKING:
    from localsgd.torch.gradients.stage import GradientStage
    from localsgd.torch.optimizer import PostLocalSGDOptimizer

__all__ = [
    "NOTES",
    "GradientStage",
    "ModuleBuffers",
    "Tracking",
    "UntracedStages",
    "attach_options",
    "attach_stages",
    "call_step_hooks",
    "checked_optimizer",
    "connect_stage",
    "follow_scaler",
    "is_checkpointing",
    "reset_states",
    "uneven",
    "with_mark",
    "without_incomplete_averager",
    "without_mark",
]


def checked_optimizer(optim: Any) -> Any:
    """The inner optimizer for the constructor's argument; raises TypeError if there is none."""
    inner = as_one(optim)
    check_optimizer(inner)
    return inner


def attach_stages(training: PostLocalSGDOptimizer) -> None:
    """For a new or an unpickled wrapper; not collective."""
    tracking = training._tracking = Tracking(training.optim, training.averager)
    tracking.start.accept_parameters()
    stages: dict[str, Stage] = {
        **COMMON_STAGES,
        "inner_hooks": hide_adjustments,
        "first_steps": FirstSteps(),
        "tracking": tracking.track_flushes,
        "begin": tracking.begin_with_tensors,
        "closure": begin_after_closure,
        "backward_passes": follow_backward_passes,
        "checkpointing": ignore_making_state,
        "compiler": run_eagerly,
    }
    for name, stage in stages.items():
        training._stages.attach(name, stage)


def attach_options(
    training: PostLocalSGDOptimizer,
    model: Module | None,
    state: State,
    buffers: ModuleBuffers | None,
) -> None:
    """Checks and applies the arguments of a new wrapper. Collective if it has options."""
    optim = training.optim
    core = training._core
    if training.rate is not None:
        _begin_rate(training.rate, optim)
    if core is not None:
        check_workers(params_in(optim.param_groups), core.comm)
    if model is not None:
        model, own_buffers = _adopt(training, model)
        buffers = own_buffers if buffers is None else buffers
    training._tracking.start.watch(model, is_equal=False)
    training._tracking.connect(training)
    if state != "local" or buffers is not None or is_schedule_free(optim):
        _attach_companions(training, state, buffers)
    if core is not None and core.rule.has_joined:
        # A worker that joins gets the state and the step of the others before its first step.
        training._stages.calls.begin()
    first_steps = FirstSteps()
    first_steps.watch_inner_steps(training)
    training._stages.attach("first_steps", first_steps)


def connect_stage(training: PostLocalSGDOptimizer, stage: GradientStage) -> None:
    """Gives a stage the training's parameters and buffers. Collective."""
    stage.include_optimizer()
    writes = training._tracking.watch_writes(training)
    stage.serve(training._core_for("gradients"), writes.detector)
    comm = training.comm
    if comm is NON_MEMBER or not (comm.size > 1 or comm.growable or comm.joining):
        return
    for entry in training.along:
        if isinstance(entry, ModuleBuffers) and entry.affecting_steps():
            stage.mirror = Mirror(entry)


def _begin_rate(rate: object, optim: Any) -> None:
    if not isinstance(rate, Rate):
        raise TypeError(f"rate must be one of localsgd.lr, as cosine(900), got {rate!r}")
    begin_rate(optim.param_groups)


def _adopt(training: PostLocalSGDOptimizer, model: Module) -> tuple[Module, ModuleBuffers | None]:
    """The model without DDP, and its buffers. Collective."""
    check_model(model, params_in(training.optim.param_groups).values())
    if isinstance(model, DistributedDataParallel):
        model = model.module
    return model, adopt_as_it_is(model, training._core_for("model").comm).buffers


def _attach_companions(
    training: PostLocalSGDOptimizer, state: State, buffers: ModuleBuffers | None
) -> None:
    """Lets rounds average the optimizers' state and the buffers, too."""
    core = training._core_for("state and buffers")
    *others, last = optimizers_in(training.optim)
    along: list[Companion] = []
    for other in others:
        along += companions(other, core, state, None)
    training.along = along + companions(last, core, state, buffers)
    core.rule.check_companions(training.along)


def reset_states(optim: Any) -> None:
    for each in optimizers_in(optim):
        reset_state(each)
