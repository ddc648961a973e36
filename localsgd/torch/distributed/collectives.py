"""Finds the collectives that a program calls through torch.distributed, and who calls them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType
from typing import Any

import torch.distributed as dist

from localsgd.comm.support.patches import Feature, patched

_COLLECTIVES = (
    *("allreduce", "allgather", "broadcast", "barrier", "reduce", "gather", "scatter"),
    *("alltoall", "allreduce_coalesced", "reduce_scatter"),
)
# A version of torch has one or both names of each pair.
_RENAMED = (
    *("_allgather_base", "all_gather_single"),
    *("alltoall_base", "all_to_all_single"),
    *("_reduce_scatter_base", "reduce_scatter_single"),
)
_WATCHING = Feature(
    "watching the program's collectives",
    lost="no message names the program's collectives that slow down local steps",
    overrides={
        "torch.distributed:ProcessGroup": [
            *_COLLECTIVES,
            *(name for name in _RENAMED if hasattr(getattr(dist, "ProcessGroup", None), name)),
        ]
    },
)
# Modules that only pass a collective on.
_BETWEEN = (
    *("torch.", "localsgd.", "contextlib", "lightning_utilities.", "lightning.fabric."),
    *("sitecustomize", "lightning_fabric.", "pytorch_lightning.strategies."),
    *("accelerate.utils.", "accelerate.accelerator", "accelerate.state"),
    *("transformers.trainer_pt_utils", "lightning.pytorch.strategies."),
)
_OURS = (
    "localsgd.torch.",
    "localsgd.wrap.gradients",
    "localsgd.wrap.join",
    "localsgd.wrap.ddp",
    "localsgd.wrap.calls",
    "localsgd.wrap.sharded.",
)
# It only passes on the program's backward pass, in which SyncBatchNorm communicates, for example.
_BACKWARD = "localsgd.wrap.calls", "backward"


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
        for kind in {dist.ProcessGroup, type(dist.group.WORLD)} if _WATCHING.use() else ():
            names = vars(kind).keys() & {*_COLLECTIVES, *_RENAMED}
            methods = {name: watched(getattr(kind, name)) for name in names}
            stack.enter_context(patched(kind, **methods))
        yield


def caller() -> FrameType | None:
    """The function that wants the current collective; None if that is one of localsgd."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        passes_on = module == __name__ or (module, frame.f_code.co_name) == _BACKWARD
        if module.startswith(_OURS) and not passes_on:
            return None
        if not module.startswith(_BETWEEN):
            break
        frame = frame.f_back
    return frame
