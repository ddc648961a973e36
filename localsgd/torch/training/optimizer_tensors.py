"""Finds the tensors that an optimizer keeps, and copies of the weights among them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from torch import Tensor
from torch.optim import Optimizer

from localsgd.torch.arrays import local_of
from localsgd.torch.comm import outside_modes
from localsgd.torch.device import to_host
from localsgd.torch.device.sampling import SAMPLES, Sampler, layout_of

# Enough for the state of an optimizer within another one.
_MOST_DEPTH = 6
# A tensor is a copy of a parameter from this correlation on; it may be some steps old.
_LEAST_CORRELATION = 0.7


@outside_modes()
def keeps_copy(optimizer: Optimizer) -> bool:
    """Whether it has tensors that resemble at least half of its parameters. Waits for the device.

    That alone does no harm: Prodigy only measures how far the weights are from its copy.
    """
    with_state = [it for it in params_in_order(optimizer) if optimizer.state.get(it) is not None]
    params = _comparable([*map(local_of, with_state or params_in_order(optimizer))])
    layouts = {layout_of(param) for param in params}
    kept = _comparable([*tensors_of(optimizer, params_in_order(optimizer)).values()])
    kept = [tensor for tensor in kept if layout_of(tensor) in layouts]
    if not kept:
        return False
    weights, others = map(_standardized, to_host([Sampler(it)(it) for it in (params, kept)]))
    has_copy = (weights @ others.T > _LEAST_CORRELATION).any(1)
    is_constant = weights.isnan().any(1)
    return bool(has_copy.any() and 2 * has_copy.sum() >= (~is_constant).sum())


def _comparable(tensors: Sequence[Tensor]) -> list[Tensor]:
    """With fewer values, a correlation may be chance."""
    plain = (it for it in tensors if layout_of(it) and it.is_floating_point())
    return [tensor for tensor in plain if tensor.numel() >= SAMPLES // 2]


def _standardized(rows: Tensor) -> Tensor:
    """With mean 0 and length 1; NaN for a constant row."""
    centered = rows - rows.mean(1, keepdim=True)
    return centered / centered.square().sum(1, keepdim=True).sqrt()


def tensors_of(optimizer: Optimizer, shared: Collection[Tensor]) -> dict[str, Tensor]:
    """What an optimizer keeps for the shared parameters, by paths that are equal on all ranks.

    Its attributes are included, unless it also trains parameters that are each rank's own.
    """
    params = params_in_order(optimizer)
    # Shared tensors may be pieces of the optimizer's parameters.
    storages = {_storage_of(tensor) for tensor in shared}
    is_own = [param.requires_grad and _storage_of(param) not in storages for param in params]
    kept: object = optimizer
    if any(is_own):
        pairs = zip(params, is_own, strict=True)
        kept = [None if own else optimizer.state.get(param) for param, own in pairs]
    return dict(_walk(kept, "", {*map(id, params)}, _MOST_DEPTH))


def _walk(value: object, path: str, seen: set[int], depth: int) -> Iterator[tuple[str, Tensor]]:
    if id(value) in seen or not depth:
        return
    if isinstance(value, Tensor):
        seen.add(id(value))
        yield path, local_of(value)
        return
    for key, child in _children_of(value):
        yield from _walk(child, f"{path}/{key}", seen, depth - 1)


def _children_of(value: object) -> list[tuple[object, object]]:
    if isinstance(value, Optimizer):
        # The order of its state depends on which parameters got gradients first.
        states = [value.state.get(param) for param in params_in_order(value)]
        return [("states", states), *vars(value).items()]
    if isinstance(value, Mapping):
        keys = (key if isinstance(key, str) else number for number, key in enumerate(value))
        return [*zip(keys, value.values(), strict=True)]
    return [*enumerate(value)] if isinstance(value, list | tuple) else []


def params_in_order(optimizer: Optimizer) -> list[Tensor]:
    return [param for group in optimizer.param_groups for param in group["params"]]


def _storage_of(tensor: Tensor) -> int:
    return local_of(tensor).untyped_storage().data_ptr()
