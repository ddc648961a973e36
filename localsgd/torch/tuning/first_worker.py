"""Gives all workers the weights and optimizer state of the first, when they end local steps.

If the ranks of an optimizer that communicates have divided its state, they keep their parts. With
any other, the state of a parameter that only some hosts have trained starts again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import sha256
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from localsgd.comm import Communicator, same_part
from localsgd.torch.distributed import outside_modes
from localsgd.torch.inspection.optimizer_tensors import (
    Entry,
    entries_in,
    params_in_order,
    shared_params,
    state_of,
)
from localsgd.torch.model import local_of
from localsgd.torch.tuning.copies import copy_differing

_LABEL = "the optimizer's state"


@outside_modes()
def copy_first_worker(
    optimizers: Sequence[Optimizer],
    weights: Sequence[Tensor],
    comm: Communicator,
    *,
    gives: bool,
    communicates: bool,
) -> None:
    """Copies tensors and plain numbers from the first worker that ``gives``. Collective.

    Args:
        weights: those that the workers share.
        communicates: whether the optimizers do, so that ranks may have divided their state.
    """
    comm = same_part(comm)
    givers, communicating = zip(*comm.collect([gives, communicates], label=_LABEL), strict=True)
    root = givers.index(True) if any(givers) else 0
    select = _replicated_entries if any(communicating) else _all_entries
    tensors = {str(number): weight for number, weight in enumerate(weights)}
    numbers: dict[str, Entry] = {}
    for index, optimizer in enumerate(optimizers):
        for entry in select(optimizer, shared_params(optimizer, weights), comm):
            name = f"optimizer {index}{entry.path}"
            if isinstance(entry.value, Tensor):
                tensors.update(_plain_parts(name, entry.value))
            elif not _names_a_rank(entry.key):
                numbers[name] = entry
    copy_differing(tensors, comm, gives=comm.rank == root)

    own = {name: entry.value for name, entry in numbers.items() if comm.rank == root}
    for name, value in comm.collect(own, label=_LABEL)[root].items():
        if name in numbers:
            numbers[name].container[numbers[name].key] = value


def _all_entries(optimizer: Optimizer, params: Sequence[Tensor], comm: Communicator) -> list[Entry]:
    """A state that only some workers have, as of an expert that others never used, starts again."""
    own = [_form_of(state_of(optimizer).get(param)) for param in params]
    for param, *forms in zip(params, *comm.collect(own, label=_LABEL), strict=True):
        if len({*forms}) > 1:
            state_of(optimizer).pop(param, None)
    everything = params_in_order(optimizer)
    if len(params) == len(everything):
        return entries_in(optimizer, everything)
    return entries_in([state_of(optimizer).get(param) for param in params], everything)


def _replicated_entries(
    optimizer: Optimizer, params: Sequence[Tensor], comm: Communicator
) -> list[Entry]:
    """Without the state of parameters that have an owner, or of which each rank has a slice."""
    states = [state_of(optimizer).get(param) for param in params]
    own = [
        _form_of(state) if _covers(state, param) else None
        for state, param in zip(states, params, strict=True)
    ]
    of_params = zip(states, *comm.collect(own, label=_LABEL), strict=True)
    whole = [state if forms[0] and len({*forms}) == 1 else None for state, *forms in of_params]
    entries = entries_in(whole, params)
    # Outside of the states, integers and larger tensors may describe or hold a rank's part.
    for number, owner in enumerate([vars(optimizer), *optimizer.param_groups]):
        for key, value in owner.items():
            if isinstance(value, float) or (isinstance(value, Tensor) and not value.dim()):
                entries.append(Entry(f"/group {number}/{key}", owner, key, value))
    return entries


def _covers(state: object, param: Tensor) -> bool:
    """Whether a state is in use, and is for all values, rows or columns of its parameter."""
    tensors = [entry.value for entry in entries_in([state]) if isinstance(entry.value, Tensor)]
    arrays = [tensor for tensor in tensors if tensor.dim()]
    if not arrays:
        return True
    local = local_of(param)
    sizes = {local.numel(), *(local.numel() // max(1, length) for length in local.shape)}
    parts = (part for array in arrays for _, part in _plain_parts("", array))
    return max(array.numel() for array in arrays) in sizes and any(part.any() for part in parts)


def _form_of(state: object) -> str:
    forms = ((entry.path, getattr(entry.value, "shape", ())) for entry in entries_in([state]))
    return sha256(repr(sorted(forms)).encode()).hexdigest()[:8]


def _plain_parts(name: str, tensor: Any) -> Iterator[tuple[str, Tensor]]:
    """The tensor, or the codes and scales in a quantized one."""
    if not hasattr(tensor, "__tensor_flatten__"):
        yield name, tensor
        return
    for attribute in tensor.__tensor_flatten__()[0]:
        yield from _plain_parts(f"{name}/{attribute}", getattr(tensor, attribute))


def _names_a_rank(key: object) -> bool:
    return isinstance(key, str) and any(word in key for word in ("rank", "device", "process"))
