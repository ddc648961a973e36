"""Finds the tensors and numbers that an optimizer keeps, and copies of the weights among them."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from localsgd.arrays.sampling import SAMPLES
from localsgd.torch.device import to_host
from localsgd.torch.distributed import outside_modes
from localsgd.torch.inspection.sampling import Sampler
from localsgd.torch.model import local_of
from localsgd.torch.model.sampler import layout_of

# Enough for the state of an optimizer within another one.
_MOST_DEPTH = 6
# A tensor is a copy of a parameter from this correlation on; it may be some steps old.
_LEAST_CORRELATION = 0.7
_MOST_FACTOR = 4


class Entry(NamedTuple):
    """A tensor, or the number ``container[key]``, with a path that is equal on all ranks."""

    path: str
    container: Any
    key: Any
    value: Tensor | int | float


@outside_modes()
def keeps_copy(optimizer: Optimizer) -> bool:
    """Whether it has tensors that resemble at least half of its parameters. Waits for the device.

    That alone does no harm: Prodigy only measures how far the weights are from its copy.
    """
    with_state = [
        it for it in params_in_order(optimizer) if state_of(optimizer).get(it) is not None
    ]
    params = comparable([*map(local_of, with_state or params_in_order(optimizer))])
    layouts = {layout_of(param) for param in params}
    values = (entry.value for entry in entries_in(optimizer, params_in_order(optimizer)))
    kept = comparable([value for value in values if isinstance(value, Tensor)])
    kept = [tensor for tensor in kept if layout_of(tensor) in layouts]
    if not kept:
        return False
    weights, others = to_host([Sampler(it)(it) for it in (params, kept)])
    is_alike = _standardized(weights) @ _standardized(others).T > _LEAST_CORRELATION
    # A moment may have the pattern of the weights, but not their size.
    sizes = others.abs().sum(1) / weights.abs().sum(1, keepdim=True)
    has_copy = (is_alike & (sizes > 1 / _MOST_FACTOR) & (sizes < _MOST_FACTOR)).any(1)
    is_constant = _standardized(weights).isnan().any(1)
    return bool(has_copy.any() and 2 * has_copy.sum() >= (~is_constant).sum())


def comparable(tensors: Sequence[Tensor]) -> list[Tensor]:
    """With fewer values, a correlation may be chance."""
    plain = (it for it in tensors if layout_of(it) and it.is_floating_point())
    return [tensor for tensor in plain if tensor.numel() >= SAMPLES // 2]


def _standardized(rows: Tensor) -> Tensor:
    """With mean 0 and length 1; NaN for a constant row."""
    centered = rows - rows.mean(1, keepdim=True)
    return centered / centered.square().sum(1, keepdim=True).sqrt()


def shared_params(optimizer: Optimizer, shared: Collection[Tensor]) -> list[Tensor]:
    """Its parameters, without those that each rank trains for itself."""
    # Shared tensors may be pieces of the optimizer's parameters.
    storages = {_storage_of(tensor) for tensor in shared}
    params = params_in_order(optimizer)
    return [param for param in params if not param.requires_grad or _storage_of(param) in storages]


def entries_in(owner: object, without: Collection[Tensor] = ()) -> list[Entry]:
    """The tensors and the assignable numbers in an optimizer, a dict or a list."""
    return [*_walk(owner, "", {*map(id, without)}, _MOST_DEPTH)]


def _walk(owner: object, path: str, seen: set[int], depth: int) -> Iterator[Entry]:
    if not depth:
        return
    if isinstance(owner, Optimizer):
        # The order of its state depends on which parameters got gradients first.
        states = [state_of(owner).get(param) for param in params_in_order(owner)]
        yield from _walk(states, f"{path}/states", seen, depth - 1)
        owner = vars(owner)
    for number, (key, value) in enumerate(_items_of(owner)):
        name = f"{path}/{key if isinstance(key, str) else number}"
        if isinstance(value, int | float):
            if isinstance(owner, dict | list | deque) and not isinstance(value, bool | Enum):
                yield Entry(name, owner, key, value)
        elif id(value) not in seen:
            seen.add(id(value))
            if isinstance(value, Tensor):
                yield Entry(name, owner, key, local_of(value))
            else:
                yield from _walk(value, name, seen, depth - 1)


def _items_of(value: object) -> list[tuple[object, object]]:
    if isinstance(value, Mapping):
        return [*value.items()]
    return [*enumerate(value)] if isinstance(value, list | tuple | deque) else []


def state_of(optimizer: Optimizer) -> dict[Tensor, Any]:
    """One that only calls another may have none."""
    return getattr(optimizer, "state", {})


def params_in_order(optimizer: Optimizer) -> list[Tensor]:
    return [param for group in optimizer.param_groups for param in group["params"]]


def _storage_of(tensor: Tensor) -> int:
    return local_of(tensor).untyped_storage().data_ptr()
