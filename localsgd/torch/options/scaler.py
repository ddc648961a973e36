"""The stage for a ``GradScaler``, which may skip the step of the inner optimizer.

Source: torch.amp.GradScaler.step (PyTorch 2.13).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from inspect import signature
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from localsgd.comm import Workers
from localsgd.core.averager import ModelAverager
from localsgd.core.stages import Calls

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer


def follow_scaler(training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
    """A scaler sets ``found_inf`` and ``grad_scale`` on the wrapper while it calls ``step``."""
    optim = training.optim
    core = training._core

    def step(*args: Any) -> Any:
        given = vars(training)
        found_inf = given.get("found_inf")
        if found_inf is None:
            return calls.step(*args)
        local_step = partial(calls.step, *args)
        return scaled_step(optim, core, local_step, found_inf, given.get("grad_scale"))

    return replace(calls, step=step)


def scaled_step(
    optim: Optimizer,
    core: ModelAverager | None,
    step: Callable[[], Any],
    found_inf: Tensor | int,
    grad_scale: Tensor | None,
) -> Any:
    """Takes a local step, unless a ``GradScaler`` has found infinite gradients.

    Args:
        step: calls the step of ``optim``.
        found_inf: from the scaler; 0 if there are no gradients.
        grad_scale: the scaler's scale; None if the gradients have been unscaled.
    """
    if isinstance(found_inf, Tensor) and _skips_on_device(optim, core, found_inf):
        if core is not None:
            core.counting.take_back(found_inf > 0)
    elif found_inf:
        if core is not None:
            core.counting.take_back()
        return None
    if not isinstance(found_inf, Tensor):
        return step()
    if _unscales(optim):
        vars(optim).update(found_inf=found_inf, grad_scale=grad_scale)
        try:
            return step()
        finally:
            del optim.found_inf, optim.grad_scale  # type: ignore[attr-defined]
    if grad_scale is not None:
        # Another scaler with this scale unscales the gradients in torch's way. It gets its
        # device from the first call of scale().
        scaler = torch.amp.GradScaler(grad_scale.device.type)
        scaler.scale(found_inf)
        scaler.update(grad_scale)
        scaler.unscale_(optim)
    return step()


def _skips_on_device(optim: Optimizer, core: ModelAverager | None, found_inf: Tensor) -> bool:
    """Whether a fused optimizer can skip the step, so that the host need not wait to know."""
    if found_inf.is_cpu or not _unscales(optim):
        return False
    # If SGD skips its first step, its momentum starts with memory that was never written.
    if not optim.state and any(group.get("momentum") for group in optim.param_groups):
        return False
    # The ranks of an asynchronous worker exchange their samples in every step.
    return core is None or core.rule.is_collective or not isinstance(core.comm, Workers)


def _unscales(optim: Optimizer) -> bool:
    """Whether its step reads ``grad_scale`` and ``found_inf``; older ones want the scaler."""
    supports = getattr(optim, "_step_supports_amp_scaling", False)
    return supports and "grad_scaler" not in signature(optim.step).parameters
