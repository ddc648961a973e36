"""What differs between the supported versions of torch and of the frameworks."""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib.metadata import version
from typing import Any

import torch

# The first version of torch with which sharded models are tested.
SHARDING_TORCH = "2.13"

_FORMER_METHODS = {"all_to_all_single": "alltoall_base", "all_gather_single": "_allgather_base"}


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


def method_of(group: Any, name: str) -> Callable[..., Any]:
    """A method of a process group, or what did its work before it had this name."""
    found: Callable[..., Any] = getattr(group, name, None) or getattr(group, _FORMER_METHODS[name])
    return found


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
