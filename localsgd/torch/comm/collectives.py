"""Finds the collectives that a program calls through torch.distributed, and who calls them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType
from typing import Any

import torch.distributed as dist

_COLLECTIVES = (
    *("allreduce", "allgather", "_allgather_base", "all_gather_single"),
    *("broadcast", "barrier", "reduce", "gather", "scatter"),
    *("alltoall", "alltoall_base", "all_to_all_single", "allreduce_coalesced"),
    *("reduce_scatter", "_reduce_scatter_base", "reduce_scatter_single"),
)
# Modules that only pass a collective on.
_BETWEEN = (
    *("torch.", "localsgd.", "contextlib", "lightning_utilities.", "lightning.fabric."),
    *("sitecustomize", "lightning_fabric.", "pytorch_lightning.strategies."),
    *("accelerate.utils.", "accelerate.accelerator", "accelerate.state"),
    *("transformers.trainer_pt_utils", "lightning.pytorch.strategies."),
)
_OURS = ("localsgd.torch.", "localsgd.wrap.gradients", "localsgd.wrap.join", "localsgd.wrap.ddp")


@contextmanager
def watching(size: int, run: Callable[[Callable[[], Any]], Any]) -> Iterator[None]:
    """A block in which ``run`` starts each collective of a group with so many ranks."""

    def watched(collective: Callable[..., Any]) -> Callable[..., Any]:
        def call(group: dist.ProcessGroup, *arguments: Any, **options: Any) -> Any:
            start = partial(collective, group, *arguments, **options)
            return run(start) if group.size() == size else start()

        return call

    with ExitStack() as stack:
        # localsgd's own backend overrides the collectives of torch's class.
        for kind in {dist.ProcessGroup, type(dist.group.WORLD)}:
            for name in vars(kind).keys() & _COLLECTIVES:
                stack.callback(setattr, kind, name, vars(kind)[name])
                setattr(kind, name, watched(getattr(kind, name)))
        yield


def caller() -> FrameType | None:
    """The function that wants the current collective; None if that is one of localsgd."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.startswith(_OURS) and module != __name__:
            return None
        if not module.startswith(_BETWEEN):
            break
        frame = frame.f_back
    return frame
