"""Warns of a ``state_dict()`` or a process that stays behind when parameters move."""

from __future__ import annotations

import gc
import warnings
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor

from localsgd.checks import caller_level, instances_of


@contextmanager
def warning_of_kept_states(moved: Iterable[Tensor]) -> Iterator[None]:
    """After a block that moves these tensors, warns if a state dict has their former memory."""
    storages = WeakSet(tensor.untyped_storage() for tensor in moved if _is_plain(tensor))
    count = len(storages)
    yield
    # Usually some of that memory has been freed, and there is no need for the slow search.
    if not count or len(storages) < count or _kept_entry(storages) is None:
        return
    gc.collect()
    if (name := _kept_entry(storages)) is not None:
        warnings.warn(
            "localsgd has moved the parameters to shared memory, so a state_dict() from before no "
            f"longer follows training, starting with {name!r}. If you read it later, as for a "
            "moving average, call model.state_dict() each time instead",
            stacklevel=caller_level(),
        )


def warn_if_shared(moving: Iterable[Tensor]) -> None:
    """Warns if one of these tensors, which are about to move, is shared with other processes."""
    if any(_is_plain(tensor) and tensor.untyped_storage().is_shared() for tensor in moving):
        warnings.warn(
            "localsgd moves the parameters to its own memory, so processes that have them from "
            "share_memory() keep the old values. Give those a copy, shared = "
            "copy.deepcopy(model).share_memory(), and update it after a step by "
            "shared.load_state_dict(model.state_dict())",
            stacklevel=caller_level(),
        )


def _kept_entry(storages: WeakSet[torch.UntypedStorage]) -> str | None:
    for state in instances_of(OrderedDict):
        if type(state) is OrderedDict and _is_view_of_model(state):
            for name, value in state.items():
                if _is_plain(value) and value.untyped_storage() in storages:
                    return str(name)
    return None


def _is_view_of_model(state: Any) -> bool:
    """Whether a module has returned this dict, and no module has been loaded from its memory."""
    metadata = getattr(state, "_metadata", None)
    return isinstance(metadata, dict) and not metadata.get("", {}).get("assign_to_params_buffers")


def _is_plain(value: Any) -> bool:
    is_tensor = type(value) in (Tensor, torch.nn.Parameter)
    return is_tensor and value.is_cpu and value.layout is torch.strided
