"""Finds the schedulers of torch that set an optimizer's learning rate."""

from __future__ import annotations

from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from localsgd.checks import instances_of
from localsgd.core.options.several_optimizers import optimizers_in


def schedulers_of(optim: Any) -> list[Any]:
    """Those that are not part of another, in the same order on all workers."""
    # The optimizer does not refer to them. Unlike a proxy, its groups have an identity.
    groups = {id(optimizer.param_groups) for optimizer in (optim, *optimizers_in(optim))}
    own = [
        scheduler
        for scheduler in instances_of(LRScheduler)
        if id(getattr(vars(scheduler).get("optimizer"), "param_groups", None)) in groups
    ]
    nested = [inner for scheduler in own for inner in vars(scheduler).get("_schedulers", ())]
    outermost = (scheduler for scheduler in own if scheduler not in nested)
    return sorted(outermost, key=lambda scheduler: type(scheduler).__name__)
