"""Keeps workers with a ``GradientStage`` equal, however their loops arrive at a step.

A worker that skips a step takes it with the others' mean. Between their backward pass and their
step, the others may clip that mean, divide it, or let a ``GradScaler`` unscale or reject it. So
they tell it what they step with.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from localsgd.core.stages import Calls, preceded
from localsgd.torch.options.closures import Closure, divide_gradients, with_gradients
from localsgd.torch.options.scaler import scaled_step
from localsgd.torch.selecting import tensors_in

if TYPE_CHECKING:
    from localsgd.torch.gradients.stage import GradientStage
    from localsgd.torch.optimizer import PostLocalSGDOptimizer


class _Step(NamedTuple):
    """What a worker's step still does to its gradients.

    Attributes:
        scaler: the state of its ``GradScaler``; None without one.
        scale: the factor in the gradients; None if they have none.
    """

    micro_batches: int
    scaler: dict[str, Any] | None
    has_overflow: bool
    scale: float | None


def follow_backward_passes(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """A skipped step discards its gradients, and a ``GradientStage`` learns of each step."""
    optim = training.optim
    stage = training.gradients
    if stage is None:
        return replace(calls, skip=preceded(lambda: optim.zero_grad(), calls.skip))
    # The optimizers of a framework's model share one stage.
    owns_stage = stage.follows(training.averager)

    def skip() -> None:
        optim.zero_grad()
        has_mean = stage.average(skip=True)
        others_step = _share_step(stage, calls.hold, None) if has_mean else None
        stage.is_averaged = False
        calls.skip()
        if others_step is not None:
            _take_step_like(training, stage, calls.inner_step, others_step)

    def before_step(micro_batches: int, loss: Any) -> Any:
        if "found_inf" in vars(training):
            stage.is_scaled = True
            if not stage.scales.has_scaler:
                stage.scales.find_scaler()
        stage.is_scaled = bool(stage.is_scaled)
        stage.note_late_samples()
        if owns_stage:
            if stage.group is not None and not stage.is_averaged:
                _average_remaining(training, stage)
            stage.is_averaged = False
        if stage.is_any_skipping:
            _share_step(stage, calls.hold, _step_of(training, stage, micro_batches))
        return loss

    def step(closure: Closure | None = None, **options: Any) -> Any:
        if closure is None:
            stage.check_step()
        action = partial(before_step, options.get("micro_batches", 1))
        return with_gradients(calls.step, action)(closure, **options)

    return replace(calls, step=step, skip=skip)


def _average_remaining(training: PostLocalSGDOptimizer, stage: GradientStage) -> None:
    """As after ``torch.autograd.grad``, ``no_sync`` or a pass in eval mode. Collective."""
    hold = training._stages.calls.hold
    found_inf = vars(training).get("found_inf")
    stage.average()
    if isinstance(found_inf, Tensor) and (group := stage.group) is not None:
        found_inf.fill_(any(hold(lambda: group.collect(bool(found_inf)))))
        hold(lambda: stage.scales.make_equal(group, in_step=True))


def _step_of(training: PostLocalSGDOptimizer, stage: GradientStage, micro_batches: int) -> _Step:
    given = vars(training)
    if "found_inf" not in given:
        return _Step(micro_batches, None, False, None)
    scale = None if given.get("grad_scale") is None else float(given["grad_scale"])
    return _Step(micro_batches, stage.scales.state(), bool(given["found_inf"]), scale)


def _share_step(
    stage: GradientStage, hold: Callable[[Callable[[], Any]], Any], own: _Step | None
) -> _Step | None:
    """Returns the step of the workers that take one, and gives all their gradients. Collective.

    Raises:
        ValueError: on every rank, if a worker that skips it has not used its ``GradScaler`` yet.
    """
    group = stage.group
    assert group is not None
    message = [own and [*own], stage.scales.has_scaler]
    found = hold(lambda: group.collect_ranks(message, label="a step that a worker skips"))
    step = next((_Step(*fields) for fields, _ in found if fields is not None), None)
    if step is not None and step.scaler is not None and not all(known for _, known in found):
        raise ValueError(
            "with a GradScaler, a worker cannot skip its first step while gradients are averaged, "
            "since its scale would differ: take that step with its loss times 0"
        )
    stage.share_changes(group)
    return step


def _take_step_like(
    training: PostLocalSGDOptimizer, stage: GradientStage, step: Callable[[], Any], like: _Step
) -> None:
    optim = training.optim
    if like.micro_batches != 1:
        divide_gradients(optim, like.micro_batches)
    if like.scaler is None:
        step()
        return
    stage.scales.continue_from(like.scaler, has_overflow=like.has_overflow)
    if not like.has_overflow:
        on_device = partial(torch.full, (), device=tensors_in(optim.param_groups)[0].device)
        scale = None if like.scale is None else on_device(like.scale)
        scaled_step(optim, None, step, on_device(0.0), scale)
