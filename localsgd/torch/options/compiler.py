"""Keeps a wrapper's step out of compiled code and CUDA graphs, since it communicates."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from torch.optim import Optimizer

from localsgd.core.stages import Calls, Stages
from localsgd.torch.device import is_capturing
from localsgd.torch.model.names import use_program_names

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer

# torch does not type it.
_untraced: Callable[[Callable[..., Any]], Callable[..., Any]] = torch.compiler.disable


class UntracedStages(Stages):
    """The calls are built at their first use, which may be inside ``torch.compile``."""

    build = _untraced(Stages.build)


def run_eagerly(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """The outermost stage; a compiled step would trace what the workers tell each other."""
    optim = training.optim

    @_untraced
    def eager_step(is_traced: bool, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if is_traced:
            training._warn_once(
                "torch.compile(optimizer.step) leaves the step as it is, since it communicates: "
                "pass fused=True to the optimizer, or compile its own step before you wrap it"
            )
        check_not_captured(optim)
        try:
            return calls.step(*args, **kwargs)
        except Exception as error:
            use_program_names(error, optim.param_groups)
            raise

    def step(*args: Any, **kwargs: Any) -> Any:
        return eager_step(torch.compiler.is_compiling(), args, kwargs)

    return replace(calls, step=step, count=_untraced(calls.count))


def check_not_captured(optim: Optimizer) -> None:
    for group in optim.param_groups:
        for param in group["params"]:
            if is_capturing(param.device):
                raise RuntimeError(
                    "step() must not be captured in a graph, whose replays would neither count "
                    "steps nor average: capture the forward and backward pass, and call step() "
                    "after each replay"
                )
            return
