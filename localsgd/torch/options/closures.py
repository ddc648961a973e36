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
        if closure is not None:
            return _step_with_closure(training, calls, closure, micro_batches)
        calls.begin()
        if micro_batches != 1:
            divide_gradients(optim, micro_batches)
        return calls.step()

    def skip() -> None:
        """Keeps the gradients, which may be the mean of the others' by now."""
        calls.begin()
        if core is not None:
            core.counting.take_back()

    return replace(calls, step=step, skip=skip)


def _step_with_closure(
    training: PostLocalSGDOptimizer, calls: Calls, closure: Closure, micro_batches: int
) -> Any:
    def followed_closure() -> Any:
        loss = closure()
        calls.begin()
        if micro_batches != 1:
            divide_gradients(training.optim, micro_batches)
        return loss

    core = training._core
    if core is not None and not core.rule.begun:
        # Optimizers such as SAM move the parameters before they call the closure.
        calls.begin()
    return calls.step(followed_closure)


def divide_gradients(optim: Optimizer, count: int) -> None:
    checked_count("micro_batches", count, at_least=1)
    for param in set(params_in(optim.param_groups).values()):
        if param.grad is not None:
            param.grad.div_(count)
