"""Detects whether gradients are averaged, by DDP or in the warm-up, as the method expects.

Neither parameters nor optimizers refer to DDP, so it is searched for once among all objects of the
process, if torch.distributed has more than one rank.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from localsgd.checks import caller_level
from localsgd.comm import Communicator


def warn_of_gradients(
    param_groups: Sequence[Mapping[str, Any]], comm: Communicator, *, warmup: int
) -> None:
    """Warns on rank 0 if DDP averages gradients, or if nothing does in the warm-up.

    Call it at the first step. DDP may average gradients inside ``no_sync()``, or with a
    communication hook.

    Args:
        warmup: the last step of a warm-up in which only DDP could average gradients, or 0.
    """
    if comm.rank or comm.size == 1:
        return
    modules = _ddp_of({id(tensor) for group in param_groups for tensor in group["params"]})
    for module, count in modules:
        averages = module.require_backward_grad_sync and not module._comm_hooks
        if averages and dist.get_world_size(module.process_group) >= comm.size:
            warnings.warn(
                f"DistributedDataParallel averages the gradients of {count} parameters among "
                f"all {comm.size} workers in every step, which keeps them equal, so that "
                "averaging parameters changes nothing: train the module without DDP, or "
                "register_comm_hook(PostLocalSGDState(...), post_localSGD_hook)",
                stacklevel=caller_level(),
            )
            return
    if warmup and not modules:
        warnings.warn(
            f"gradients are not averaged in the warm-up, which ends at step {warmup}: pass "
            "gradients=model to the method, use a GradientStage, or pass "
            "synchronous_steps instead of warmup_steps",
            stacklevel=caller_level(),
        )


def _ddp_of(params: Collection[int]) -> list[tuple[DistributedDataParallel, int]]:
    """The DDP modules with any of the parameters with these ids, and how many they have."""
    if not dist.is_available() or not dist.is_initialized():
        return []
    # Check the type, since objects can fake their class.
    modules = [it for it in gc.get_objects() if issubclass(type(it), DistributedDataParallel)]
    counts = [sum(id(param) in params for param in module.parameters()) for module in modules]
    return [(module, count) for module, count in zip(modules, counts, strict=True) if count]
