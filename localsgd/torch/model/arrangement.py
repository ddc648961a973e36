"""Saves and restores which tensor is where in which arena.

An averager's arrays, such as its anchor, have the layout of the arenas. That depends on what was
frozen when, so a program that resumes, or a copy of a model, must first get the same layout. As in
torch's state dicts, a saved parameter is identified by its position in the optimizer.

An *arrangement* has the trained tensors. A *layout* has the whole arenas, with frozen tensors, too.
It decides the arrangement after the next change, and so the blocks that a codec compresses.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from localsgd.arrays import Arena
from localsgd.comm.communicator import Communicator
from localsgd.torch.model.layouts import place_of
from localsgd.torch.model.places import Placed, give_places, tied_tensors

# The tensors of each arena, by name.
type Arrangement = Sequence[Mapping[str, Tensor]]


def saved_arrangement(arrangement: Arrangement, params: Sequence[Tensor]) -> list[Any]:
    """For each arena, the name, position in ``params``, shape and dtype of its tensors."""
    positions = {param: position for position, param in enumerate(params)}
    return [
        [[name, positions.get(t), list(t.shape), str(t.dtype)] for name, t in tensors.items()]
        for tensors in arrangement
    ]


def saved_layout(arrangement: Arrangement, params: Sequence[Tensor]) -> list[Any]:
    """For each arena with any of these tensors, the name and position of all that it has.

    The position is that in ``params`` followed by the arrangement's other tensors, or None.
    """
    return _layout_of(_with_removed(params, arrangement))


def restore_layout(
    saved: Sequence[Any],
    arrangement: Arrangement,
    params: Sequence[Tensor],
    named: Mapping[str, Tensor],
    comm: Communicator,
) -> None:
    """Gives tensors the places of a ``saved_layout``, unless they have them. Collective.

    Args:
        params: the parameters of the optimizer when the layout was loaded.
        named: its parameters now, by name.
    """
    tensors = _with_removed(params, arrangement)
    is_same = _layout_of([*dict.fromkeys([*tensors, *named.values()])]) == [*saved]
    if all(comm.collect_ranks(is_same, label="an optimizer's state that was loaded")):
        return
    tied = {t: same for same in tied_tensors(named).values() for t in same}
    moved = set[Tensor]()
    for entries in saved:
        known = {n: tensors[at] for n, at in entries if at is not None and at < len(tensors)}
        if known:
            # Another tensor only has to keep its neighbours apart.
            gap = torch.zeros(1, dtype=next(iter(known.values())).dtype)
            members = {name: known.get(name, gap.clone()) for name, _ in entries}
            give_places({n: tied.get(t, [t]) for n, t in members.items()}, comm, move_all=True)
            moved.update(same for t in known.values() for same in tied.get(t, [t]))
    # These had no place yet, and would have got a new arena together.
    later = {n: t for n, t in named.items() if t not in moved and t.requires_grad}
    if any(map(place_of, later.values())):
        give_places(tied_tensors(later), comm, move_all=True)


def _with_removed(params: Sequence[Tensor], arrangement: Arrangement) -> list[Tensor]:
    listed = set(params)
    return [*params, *(t for of in arrangement for t in of.values() if t not in listed)]


def _layout_of(tensors: Sequence[Tensor]) -> list[Any]:
    positions: dict[Arena, dict[str, int]] = {}
    for position, tensor in enumerate(tensors):
        if (place := place_of(tensor)) is not None:
            positions.setdefault(place.arena, {}).setdefault(place.name, position)
    return [[[name, of.get(name)] for name in arena.names] for arena, of in positions.items()]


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
    """Gives tensors places with this arrangement, unless they have them. Collective.

    Args:
        params: all parameters of the optimizer, by name.
    """
    listed = {f"{i} {name}": t for i, of in enumerate(arrangement) for name, t in of.items()}
    if not all(comm.collect_ranks(are_same(Placed(listed).arrangement, arrangement))):
        tied = {t: same for same in tied_tensors(params).values() for t in same}
        for tensors in arrangement:
            give_places({n: tied.get(t, [t]) for n, t in tensors.items()}, comm, move_all=True)
    return Placed(listed)
