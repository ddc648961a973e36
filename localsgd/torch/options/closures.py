"""The stages that act once a torch step has its gradients: at once, or after its closure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch.optim import Optimizer

from localsgd.checks import checked_count
from localsgd.core.stages import Calls
from localsgd.torch.selecting import params_in

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer

Closure = Callable[[], Any]


def with_gradients(step: Callable[..., Any], action: Callable[[Any], Any]) -> Callable[..., Any]:
    """``step``, which calls ``loss = action(loss)`` whenever its gradients are complete."""

    def acting_step(closure: Closure | None = None, **options: Any) -> Any:
        if closure is None:
            action(None)
            return step(**options)
        return step(lambda: action(closure()), **options)

    return acting_step


def begin_after_closure(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """The averager follows the closure, which may initialize, freeze or unfreeze parameters."""
    optim = training.optim
    core = training._core

    def step(closure: Closure | None = None, *, micro_batches: int = 1) -> Any:
        if closure is None:
            calls.begin()
            if micro_batches != 1:
                _divide_gradients(optim, micro_batches)
            return calls.step()

        def followed_closure() -> Any:
            loss = closure()
            calls.begin()
            if micro_batches != 1:
                _divide_gradients(optim, micro_batches)
            return loss

        if core is not None and not core.rule.begun:
            # Optimizers such as SAM move the parameters before they call the closure.
            calls.begin()
        return calls.step(followed_closure)

    def skip() -> None:
        """Keeps the gradients, which may be the mean of the others' by now."""
        calls.begin()
        if core is not None:
            core.counting.take_back()

    return replace(calls, step=step, skip=skip)


def follow_backward_passes(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """Tells a ``GradientStage`` of each step; a worker that skips one gets the others' mean."""
    optim = training.optim
    stage = training.gradients

    def skip() -> None:
        optim.zero_grad()
        has_mean = stage is not None and stage.average(skip=True)
        calls.skip()
        if has_mean:
            calls.inner_step()

    if stage is None:
        return replace(calls, skip=skip)

    def note_step(loss: Any) -> Any:
        stage.is_scaled = stage.is_scaled or "found_inf" in vars(training)
        stage.note_late_samples()
        return loss

    noting_step = with_gradients(calls.step, note_step)

    def step(closure: Closure | None = None, **options: Any) -> Any:
        if closure is None:
            stage.check_step()
        return noting_step(closure, **options)

    return replace(calls, step=step, skip=skip)


def _divide_gradients(optim: Optimizer, count: int) -> None:
    checked_count("micro_batches", count, at_least=1)
    for param in set(params_in(optim.param_groups).values()):
        if param.grad is not None:
            param.grad.div_(count)
