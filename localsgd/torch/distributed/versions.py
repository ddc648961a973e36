"""What differs between the supported versions of torch and of the frameworks."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from importlib.metadata import version
from typing import Any

import torch

from localsgd.comm.waiting.waiter import AWAITED

# The first version of torch with which sharded models are tested.
SHARDING_TORCH = "2.13"

_FORMER_METHODS = {"all_to_all_single": "alltoall_base", "all_gather_single": "_allgather_base"}
_FORMER_FUNCTIONS = {
    "get_group_store": "_get_process_group_store",
    "abort": "_abort_backend",
    "shutdown": "_shutdown_backend",
}


def is_older(found: str, wanted: str) -> bool:
    """Compares the first two numbers of versions, so that a release's previews count as it."""
    first, second = ([*map(int, re.findall(r"\d+", it)[:2])] for it in (found, wanted))
    return first < second


def require_version(package: str, wanted: str, feature: str) -> None:
    """Raises RuntimeError if a package is too old for a feature."""
    found = torch.__version__ if package == "torch" else version(package)
    if is_older(found, wanted):
        raise RuntimeError(
            f"{feature} needs {package} {wanted} or later, got {found}: "
            f"pip install '{package}>={wanted}'"
        )


def current_accelerator() -> torch.device | None:
    """The type of accelerator that this process can use; None if there is none."""
    return torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None


def allocated_bytes(device: torch.device) -> int:
    """The memory of all tensors on a device; ``torch.accelerator`` once could not tell."""
    module = torch.get_device_module(device)
    source = module if hasattr(module, "memory_allocated") else torch.accelerator
    return int(source.memory_allocated(device))


def device_index(index: int | None) -> AbstractContextManager[Any]:
    """A block in which this accelerator is the current one."""
    return getattr(torch.accelerator, "device_index", _device_index)(index)


@contextmanager
def _device_index(index: int | None) -> Iterator[None]:
    before = torch.accelerator.current_device_index()
    torch.accelerator.set_device_index(before if index is None else index)
    try:
        yield
    finally:
        # A new thread starts with the first GPU, on which selecting it would create a context.
        if AWAITED.get() is None:
            torch.accelerator.set_device_index(before)


def method_of(group: Any, name: str) -> Callable[..., Any]:
    """A method of a process group, or what did its work before it had this name."""
    if hasattr(group, name):
        return getattr(group, name)  # type: ignore[no-any-return]
    if name in _FORMER_FUNCTIONS:
        return partial(getattr(torch.distributed.distributed_c10d, _FORMER_FUNCTIONS[name]), group)
    return getattr(group, _FORMER_METHODS[name])  # type: ignore[no-any-return]


def listening_store_options() -> dict[str, bool]:
    """What ``TCPStore`` needs besides ``master_listen_fd``, which libuv once refused."""
    return {"use_libuv": False} if is_older(torch.__version__, SHARDING_TORCH) else {}


def keeping_epoch(skip_first_batches: Callable[..., Any]) -> Callable[..., Any]:
    """accelerate's function, with which transformers 4 would resume in the order of epoch 0."""

    def skip(loader: Any, *others: Any, **by_name: Any) -> Any:
        rest = skip_first_batches(loader, *others, **by_name)
        if hasattr(loader, "iteration"):
            rest.iteration = loader.iteration
        return rest

    return skip
