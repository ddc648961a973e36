"""The stages for torch's step hooks: those of the wrapper, and those of the inner optimizer."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import ref

from torch.optim import Optimizer

from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.stages import Calls

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer


def call_step_hooks(wrapper: ref[Optimizer], training: object, calls: Calls) -> Calls:
    """Calls the wrapper's pre-hooks before the local step, and its post-hooks after the round."""
    # The arguments of a step that is not counted yet, without the wrapper.
    pending: tuple[tuple[Any, ...], dict[str, Any]] | None = None

    def step(closure: Callable[[], Any] | None = None, **options: Any) -> Any:
        nonlocal pending
        optimizer = wrapper()
        assert optimizer is not None
        args: tuple[Any, ...] = (optimizer,) if closure is None else (optimizer, closure)
        kwargs: dict[str, Any] = {}
        for hook in optimizer._optimizer_step_pre_hooks.values():
            changed = hook(optimizer, args, kwargs)
            if changed is not None:
                args, kwargs = changed
                closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        loss = calls.step(closure, **options)
        pending = args[1:], kwargs
        return loss

    def count() -> object:
        nonlocal pending
        arguments = pending
        pending = None
        had_round = calls.count()
        optimizer = wrapper()
        if arguments is not None and optimizer is not None:
            args, kwargs = arguments
            for hook in optimizer._optimizer_step_post_hooks.values():
                hook(optimizer, (optimizer, *args), kwargs)
        return had_round

    return replace(calls, step=step, count=count)


def hide_adjustments(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """The inner optimizer's hooks see the program's hyperparameters, and not the tuner's."""
    optimizers = optimizers_in(training.optim)
    core = training._core
    if core is None or not core.rule.policy.adjusts:
        return calls

    def step(*args: Any) -> Any:
        with ExitStack() as stack:
            for optim in optimizers:
                for name in ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"):
                    if hooks := getattr(optim, name, None):
                        stack.enter_context(_called_within(core.rule.policy.unadjusted, hooks))
            return calls.step(*args)

    return replace(calls, step=step)


@contextmanager
def _called_within(
    block: Callable[[], AbstractContextManager[None]], hooks: dict[int, Callable[..., Any]]
) -> Iterator[None]:
    def call(hook: Callable[..., Any], *args: Any) -> Any:
        with block():
            return hook(*args)

    originals = dict(hooks)
    hooks.update({key: partial(call, hook) for key, hook in originals.items()})
    try:
        yield
    finally:
        hooks.update({key: hook for key, hook in originals.items() if key in hooks})
