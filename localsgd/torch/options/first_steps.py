"""The refusals of a torch training's first steps, which then detach themselves."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from localsgd.core.optimizer_wiring import optimizers_to_watch
from localsgd.core.refusals.inner_steps import InnerSteps
from localsgd.core.stages import Calls
from localsgd.torch.model import check_no_masters
from localsgd.torch.options.checkpointing import makes_state

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer


class FirstSteps:
    """The stage that refuses master weights, and a program that steps only the inner optimizer."""

    def __init__(self) -> None:
        # A hook cannot remove itself, since torch is iterating over the hooks.
        self._hooks: ExitStack | None = None

    def watch_inner_steps(self, training: PostLocalSGDOptimizer) -> None:
        """Counts the inner optimizer's own steps, until the wrapper steps or closes."""
        watch = InnerSteps(training)
        self._hooks = ExitStack()
        training._on_close.append(self._hooks.close)
        for index, optim in enumerate(optimizers_to_watch(training)):
            if hasattr(optim, "_optimizer_step_pre_hooks"):
                handle = optim.register_step_pre_hook(partial(_count_inner_step, watch, index))
                self._hooks.callback(handle.remove)

    def __call__(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        optim = training.optim

        def step(*args: Any) -> Any:
            if self._hooks is not None:
                self._hooks.close()
                self._hooks = None
            loss = calls.step(*args)
            # Only its state shows if an optimizer has master weights.
            if getattr(optim, "state", None):
                check_no_masters(optim)
                training._stages.detach("first_steps")
            return loss

        return replace(calls, step=step)


# type: torch does not type it
@torch.compiler.disable  # type: ignore[untyped-decorator]
def _count_inner_step(watch: InnerSteps, index: int, optim: Any, *args: object) -> None:
    if watch.is_watching and not makes_state(optim):
        watch.count(index)
