"""The places of tensors in arenas, and the conversion of state dicts to arrays and back.

A tensor gets its place in an arena once, and keeps it. That place only has a copy for rounds: the
tensor keeps its own memory, on the CPU as on any other device, so all references to that memory
follow the training.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import ref

import numpy as np
import torch
from torch import Tensor

from localsgd.torch.device.access import Place
from localsgd.torch.device.forms import Form, array_on, tensor_on
from localsgd.torch.model.quantized import CLASS_KEY, has_parts, put_together, taken_apart
from localsgd.torch.model.shards import handle_of, is_sharded, local_of, memory_of, sharded_like


@dataclass(frozen=True, eq=False)
class ParameterSlot:
    """A parameter with its place: the ``Slot`` of ``localsgd.torch.device``."""

    tensor: Tensor
    place: Place

    @property
    def is_current(self) -> bool:
        return place_of(self.tensor) is self.place

    @property
    def memory(self) -> Tensor:
        # ``data`` leaves the version, which graphs that are still needed have recorded.
        return memory_of(self.tensor).data

    @property
    def host(self) -> Tensor:
        return self.place.host

    @property
    def form(self) -> Form:
        return self.place.form

    @property
    def device(self) -> torch.device:
        return self.tensor.device


# Without a lock: the garbage collector may remove an entry while the same thread adds one.
_PLACES: dict[int, tuple[ref[Tensor], Place]] = {}


class Places:
    """``version`` becomes another object whenever any tensor gets a place."""

    version = object()


def _last_place(tensor: Tensor) -> Place | None:
    """The place that a tensor got last, which may no longer fit it."""
    handle = handle_of(tensor)
    found = _PLACES.get(id(handle))
    return None if found is None or found[0]() is not handle else found[1]


def place_of(tensor: Tensor) -> Place | None:
    """The place of a tensor, unless its form has changed."""
    if (place := _last_place(tensor)) is None:
        return None
    memory = memory_of(tensor)
    if not place.form.fits(memory):
        return None
    has_same_strides = memory.stride() == place.host.stride()
    return place if has_same_strides or place.form.orders(memory) else None


def remember(tensor: Tensor, place: Place) -> None:
    handle = handle_of(tensor)
    key = id(handle)
    _PLACES[key] = (ref(handle, lambda _: _PLACES.pop(key, None)), place)
    Places.version = object()


def with_tensors(saved: Any) -> Any:
    """Replaces arrays by tensors that share their memory."""
    return _converted(saved, np.ndarray, tensor_on)


def with_arrays(saved: Any) -> Any:
    """Replaces tensors by arrays, which share the memory of CPU tensors."""

    def convert(tensor: Tensor) -> Any:
        if has_parts(local := local_of(tensor)):
            return with_arrays(taken_apart(local))
        return array_on(local.detach().cpu())

    return _converted(saved, Tensor, convert)


def _converted(saved: Any, kind: type, convert: Callable[[Any], Any]) -> Any:
    """Converts all objects of a type in nested mappings, lists and tuples."""
    if isinstance(saved, Mapping) and not isinstance(saved, Counter):
        found = {key: _converted(value, kind, convert) for key, value in saved.items()}
        return put_together(found) if kind is np.ndarray and CLASS_KEY in found else found
    if type(saved) in (list, tuple):
        return type(saved)(_converted(value, kind, convert) for value in saved)
    return convert(saved) if isinstance(saved, kind) else saved


def like_parameters(state: Mapping[str, Any], params: Sequence[Tensor]) -> Mapping[str, Any]:
    """An optimizer's state dict, with each parameter's state sharded and laid out like it.

    A fused step pairs their elements in the order of their memory.
    """
    if all(param.is_contiguous() and not is_sharded(param) for param in params):
        return state

    def like(param: Tensor, value: Any) -> Any:
        local = local_of(param)
        if not (isinstance(value, Tensor) and value.dim() and value.shape == local.shape):
            return value
        if not local.is_contiguous() and type(value) is Tensor:
            value = torch.empty_like(local, dtype=value.dtype, device=value.device).copy_(value)
        return sharded_like(param.detach(), value)

    of_params = {
        number: {key: like(params[int(number)], value) for key, value in entry.items()}
        if str(number).isdigit() and isinstance(entry, Mapping)
        else entry
        for number, entry in state.get("state", {}).items()
    }
    return {**state, "state": of_params} if of_params else state
