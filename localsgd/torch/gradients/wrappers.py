"""Finds the DDP wrappers of a program that also uses localsgd's own classes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import ref

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from localsgd.checks import instances_of
from localsgd.comm.support.patches import Feature

_IN_USE = Feature(
    "detecting DDP on a model with an averager",
    lost="localsgd cannot tell whether DDP also averages the gradients of its model",
    attributes={
        "torch.nn.parallel.distributed:DistributedDataParallel": [
            "reducer",
            "_lazy_init_ran",
            "_comm_hooks",
        ]
    },
)


def wrappers_in_use() -> list[Any]:
    """Those that have run a forward pass."""
    return [wrapper for wrapper in _all_wrappers() if wrapper._lazy_init_ran]


def _all_wrappers() -> list[Any]:
    has_group = dist.is_available() and dist.is_initialized()
    wrappers = instances_of(DistributedDataParallel) if has_group else []
    if not (wrappers and _IN_USE.use()):
        return []
    # A wrapper whose constructor has not ended lacks the flag.
    return [wrapper for wrapper in wrappers if hasattr(wrapper, "_lazy_init_ran")]


class OwnWrappers:
    """The DDP wrappers that have parameters of one optimizer.

    Attributes:
        are_final: whether training has begun, so that the next result can be kept.
    """

    def __init__(self, optim: Any) -> None:
        self._optim = optim
        self.are_final = False
        self._kept: list[Callable[[], Any]] | None = None

    def find(self, *, seeks_again: bool = False) -> list[Any]:
        """In the order of their parameters in the optimizer. A search takes milliseconds."""
        if self._kept is not None and not seeks_again:
            return [ddp for reference in self._kept if (ddp := reference()) is not None]
        params = (param for group in self._optim.param_groups for param in group["params"])
        positions = {id(param): position for position, param in enumerate(params)}
        first = {}
        for ddp in _all_wrappers():
            if own := [positions[id(it)] for it in ddp.parameters() if id(it) in positions]:
                first[ddp] = min(own)
        wrappers = sorted(first, key=first.__getitem__)
        if self.are_final:
            self._kept = [ref(ddp) for ddp in wrappers]
        return wrappers
