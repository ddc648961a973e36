"""Finds mistakes after which workers do not average the gradients that the program intends."""

from __future__ import annotations

import math
import warnings
from collections.abc import Set

import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from localsgd.checks import caller_level
from localsgd.comm import Communicator
from localsgd.comm.groups.workers import same_part
from localsgd.torch.gradients.wrappers import wrappers_in_use
from localsgd.torch.model import local_of

_ROUNDING = 1e-4


def require_warmup(params: Set[Tensor], comm: Communicator) -> None:
    """Raises ValueError if a method's warm-up has no averaged gradients. Collective.

    Call it at the first step of a warm-up without a stage.
    """
    if comm.size == 1 or comm.growable or comm.joining:
        return
    has_ddp = any(params & {*module.parameters()} for module in wrappers_in_use())
    grads = [local_of(param.grad) for param in params if param.grad is not None]
    norm = math.hypot(*(grad.detach().abs().float().norm().item() for grad in grads))
    reports = same_part(comm).collect(0.0 if has_ddp else norm, label="the warm-up")
    # A worker may skip the step, and two kinds of device round differently.
    norms = [found for found in reports if 0 < found < math.inf]
    differ = bool(norms) and not math.isclose(min(norms), max(norms), rel_tol=_ROUNDING)
    if any(comm.collect_ranks(differ, label="the warm-up")):
        raise ValueError(
            "workers must average their gradients in warmup_steps, got different ones: pass "
            "model=model to the method, or use synchronous_steps= to average parameters"
        )


def check_gradients(params: Set[Tensor], workers: int, *, warmup: int, replaces_ddp: bool) -> None:
    """Warns at the first step if DDP averages gradients, or if nothing does in the warm-up.

    Args:
        warmup: the last step of a warm-up in which only DDP could average gradients, or 0.
        replaces_ddp: whether the method averages gradients itself, so that no hook is meant.
    """
    # A hook on the model would stay on its copies, and a compiled model does not call it.
    wrappers = [ddp for ddp in wrappers_in_use() if params & {*ddp.parameters()}]
    for ddp in wrappers:
        averages = ddp.require_backward_grad_sync and (replaces_ddp or not ddp._comm_hooks)
        if averages and dist.get_world_size(ddp.process_group) >= workers:
            _warn_of_ddp(ddp, params, workers, suggests_hook=not replaces_ddp)
            return
    if warmup and not wrappers:
        warnings.warn(
            f"gradients are not averaged in the warm-up, which ends at step {warmup}: pass "
            "model=model to the method, or use a GradientStage",
            stacklevel=caller_level(),
        )


def _warn_of_ddp(
    ddp: DistributedDataParallel, params: Set[Tensor], workers: int, *, suggests_hook: bool
) -> None:
    count = len(params & {*ddp.parameters()})
    hook = ", or register_comm_hook(PostLocalSGDState(...), post_localSGD_hook)"
    warnings.warn(
        f"DistributedDataParallel averages the gradients of {count} parameters among all {workers} "
        "workers in every step, which keeps them equal, so that averaging parameters changes "
        f"nothing: train the module without DDP{hook if suggests_hook else ''}",
        stacklevel=caller_level(),
    )
