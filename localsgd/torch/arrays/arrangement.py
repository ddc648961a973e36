"""Saves and restores which tensor is where in which arena.

An averager's arrays, such as its anchor, have the layout of the arenas. That depends on what was
frozen when, so a program that resumes, or a copy of a model, must first get the same layout. As in
torch's state dicts, a saved parameter is identified by its position in the optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from localsgd.comm.contract import Communicator
from localsgd.torch.arrays.places import Placed, give_places, tied_tensors

# The tensors of each arena, by name.
Arrangement: TypeAlias = "Sequence[Mapping[str, Tensor]]"


def saved_arrangement(arrangement: Arrangement, params: Sequence[Tensor]) -> list[Any]:
    """For each arena, the name, position in ``params``, shape and dtype of its tensors."""
    positions = {param: position for position, param in enumerate(params)}
    return [
        [[name, positions.get(t), list(t.shape), str(t.dtype)] for name, t in tensors.items()]
        for tensors in arrangement
    ]


def loaded_arrangement(saved: Sequence[Any], params: Sequence[Tensor]) -> Arrangement:
    """Reads a ``saved_arrangement``; raises ValueError if it is one of other parameters."""

    def tensor(name: str, position: int | None, shape: list[int], dtype: str) -> Tensor:
        if position is None:
            # It was removed from the optimizer after the last step.
            return torch.zeros(shape, dtype=getattr(torch, dtype.removeprefix("torch.")))
        if position < len(params) and is_lazy(params[position]):
            return params[position]
        found = list(params[position].shape) if position < len(params) else None
        if found != list(shape):
            raise ValueError(
                f"parameter {position} of the optimizer must have the shape of the saved {name!r}, "
                f"{shape}, got {found}: pass the same parameters in the same order"
            )
        return params[position]

    return [{entry[0]: tensor(*entry) for entry in entries} for entries in saved]


def are_same(one: Arrangement, other: Arrangement) -> bool:
    """Whether both have the same tensors with the same names at the same places."""
    found = [[[(n, id(t)) for n, t in of.items()] for of in each] for each in (one, other)]
    return found[0] == found[1]


def arranged(arrangement: Arrangement, params: Mapping[str, Tensor], comm: Communicator) -> Placed:
    """Moves tensors to arenas with this arrangement, unless they are there. Collective.

    Args:
        params: all parameters of the optimizer, by name.
    """
    listed = {f"{i} {name}": t for i, of in enumerate(arrangement) for name, t in of.items()}
    if not all(comm.collect_ranks(are_same(Placed(listed).arrangement, arrangement))):
        tied = {t: same for same in tied_tensors(params).values() for t in same}
        for tensors in arrangement:
            give_places({n: tied.get(t, [t]) for n, t in tensors.items()}, comm, move_all=True)
    return Placed(listed)
