"""The step of the inner optimizer, which a ``GradScaler`` may skip.

Source: torch.amp.GradScaler.step (PyTorch 2.13).
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import signature
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from localsgd.comm import Workers
from localsgd.core.averager import ModelAverager
from localsgd.torch.device import is_capturing


def local_step(
    optim: Optimizer,
    core: ModelAverager | None,
    step: Callable[[], Any],
    found_inf: Tensor | int | None,
    grad_scale: Tensor | None,
) -> Any:
    """Takes a local step, unless a ``GradScaler`` has found infinite gradients.

    Args:
        step: calls the step of ``optim``.
        found_inf: from the scaler, if there is one; 0 if there are no gradients.
        grad_scale: the scaler's scale; None if the gradients have been unscaled.
    """
    if found_inf is None:
        return step()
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


def check_not_captured(optim: Optimizer) -> None:
    first = _first_parameter(optim)
    if first is not None and is_capturing(first.device):
        raise RuntimeError(
            "step() must not be captured in a graph, whose replays would neither count steps nor "
            "average: capture the forward and backward pass, and call step() after each replay"
        )


def _first_parameter(optim: Optimizer) -> Any:
    for group in optim.param_groups:
        for param in group["params"]:
            return param
    return None


def _unscales(optim: Optimizer) -> bool:
    """Whether its step reads ``grad_scale`` and ``found_inf``; older ones want the scaler."""
    supports = getattr(optim, "_step_supports_amp_scaling", False)
    return supports and "grad_scaler" not in signature(optim.step).parameters
