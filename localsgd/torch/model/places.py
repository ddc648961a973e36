"""Gives the tensors of a model their places in arenas, in the same order on all ranks."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from localsgd.arrays import Arena
from localsgd.checks import agreed_beside
from localsgd.comm.communicator import Communicator
from localsgd.comm.groups.group import Group
from localsgd.torch.device import (
    LinkedTensors,
    Place,
    Tensors,
    fetch,
    hand_back,
    host_access,
    link_for,
    to_host,
)
from localsgd.torch.device.forms import Form
from localsgd.torch.device.views import is_plain_on_cpu
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model.allocation import keep_freed_memory, return_freed_memory
from localsgd.torch.model.layouts import (
    ParameterSlot,
    Places,
    place_of,
    remember,
)
from localsgd.torch.model.refusals import check_tensor
from localsgd.torch.model.shards import find_managed, is_sharded, memory_of, reshard
from localsgd.torch.model.workers import check_workers


def on_host(tensors: Sequence[Tensor]) -> list[Tensor]:
    """The values of parameters on the host, to read them; in a round, as it has left them."""
    slots = {id(t): ParameterSlot(t, place) for t in tensors if (place := place_of(t)) is not None}
    with host_access():
        fetch(slots.values())
    return [slots[id(t)].host if id(t) in slots else to_host([t])[0] for t in tensors]


class Placed:
    """Tensors of one model, and the arenas or sections that contain exactly these.

    Attributes:
        names: the names of the tensors, for each arena.
        arenas: the arenas, or sections of them, in the same order on all ranks. Their values can
            be used within ``host_access()``.
        arrangement: the tensors in each of ``arenas``, by name.
        lines: a description of each tensor, equal on all ranks.
        positions: a description of their positions in arenas.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        """All tensors must have a place."""
        self._pairs = [
            (tensor, place)
            for tensor in tensors.values()
            if (place := place_of(tensor)) is not None
        ]
        self.names: dict[Arena, set[str]] = {}
        for _, place in self._pairs:
            self.names.setdefault(place.arena, set()).add(place.name)
        sections = _sections(self.names)
        self._slots = [ParameterSlot(tensor, place) for tensor, place in self._pairs]
        at = {(slot.place.arena, slot.place.name): slot for slot in self._slots}
        self._sections = [(part, {n: at[arena, n] for n in part}) for arena, part in sections]
        self.arenas: tuple[Tensors, ...] = tuple(
            Tensors(part, slots, self._slots) for part, slots in self._sections
        )
        self.arrangement = [{n: it.tensor for n, it in of.items()} for _, of in self._sections]
        self.lines, self.positions = _lines(tensors), _positions(tensors)
        self._sharded = [tensor for tensor, _ in self._pairs if is_sharded(tensor)]
        self._identities = [id(tensor) for tensor, _ in self._pairs]
        self._checked: list[object] | None = None

    def holds(self, tensors: Sequence[Tensor]) -> bool:
        """Whether these are the same tensors in the same order, with the same places as before."""
        return len(tensors) == len(self._pairs) and all(
            tensor is mine and place_of(tensor) is place
            for tensor, (mine, place) in zip(tensors, self._pairs, strict=True)
        )

    def is_unchanged(self, identities: Sequence[int]) -> bool:
        """Whether tensors with these ids are those of the last ``placed``, with the same memory.

        Unlike its checks, this is cheap enough for every round. False for sharded tensors.
        """
        is_same = self._checked is not None and identities == self._identities
        return is_same and self._checked == self._memory()

    def note_checked(self) -> None:
        """Remembers the memory of the tensors, which ``placed`` has just checked."""
        self._checked = None if self._sharded else self._memory()

    def _memory(self) -> list[object]:
        tensors = ((t.data_ptr(), t.stride(), t.dtype, t.shape) for t, _ in self._pairs)
        return [Places.version, *tensors]

    def check_forms(self) -> None:
        """Raises ValueError if a tensor was converted and no longer fits the averager's arrays."""
        for tensor, place in self._pairs:
            if place_of(tensor) is None:
                raise ValueError(
                    "with this method, a model must keep its dtype and memory format during "
                    f"training, got parameter {place.name!r} converted from {place.form} to "
                    f"{Form.of(memory_of(tensor))}: convert it before you make the optimizer, or "
                    "call flush(), convert it, and make a new one"
                )

    def __iter__(self) -> Iterator[tuple[Tensor, Place]]:
        """Every tensor with its place."""
        return iter(self._pairs)

    def slots(self) -> Iterator[tuple[Arena, Mapping[str, ParameterSlot]]]:
        """Each of ``arenas`` with its parameters, by name."""
        return zip(self.arenas, (slots for _, slots in self._sections), strict=True)

    def order_like(self, other: Placed) -> None:
        """Takes the order of the arenas of the same tensors."""
        self.arenas, self.arrangement = other.arenas, other.arrangement
        self._sections, self._slots = other._sections, other._slots

    def can_average_in_place(self, comm: Communicator) -> bool:
        """Whether all ranks have only plain tensors on the CPU. Collective."""
        # A worker that replaces a lost one would not know the answer.
        if not isinstance(comm, Group) or comm.transport.fault_tolerant or comm.joining:
            return False
        are_plain = all(is_plain_on_cpu(tensor) for tensor, _ in self._pairs)
        return all(comm.collect_ranks(are_plain, label="tensors on the CPU"))

    def on_devices(self, group: Communicator) -> Sequence[LinkedTensors] | None:
        """Arenas for averaging on the tensors' devices; None if this is not possible.

        Collective like ``link_for``.
        """
        link = link_for(group, (tensor for tensor, _ in self._pairs))
        if link is None:
            return None
        return [LinkedTensors(part, slots, self._slots, link) for part, slots in self._sections]

    def reshard(self) -> None:
        """After a round: makes FSDP2 gather the weights again."""
        if self._sharded:
            with outside_modes():
                reshard(self._sharded)


def placed(
    select: Callable[[], Mapping[str, Tensor]],
    comm: Communicator,
    known: Placed | None = None,
    *,
    in_round: bool = False,
) -> Placed:
    """Gives tensors a place in arenas, unless they have one; their memory and values stay.

    Collective. Names, shapes, dtypes and order must be equal on all ranks. If positions in arenas
    differ between ranks, for example after only some workers have averaged, all tensors get new
    places, except those that are still where ``known`` has them on all ranks.

    Args:
        select: returns the tensors by name, or raises an error.
        comm: the workers that share the arenas.
        known: the last result, which is returned again if nothing has changed.
        in_round: whether a round follows at once, which compares the ranks' calls. Then a rank on
            which nothing has changed does not ask the others, which would take a latency.

    Raises:
        TypeError, ValueError: if a tensor cannot be averaged (``check_tensor``).
        MismatchError: on every rank, if the tensors differ; it names the first difference.
        MemoryError: on every rank, if one host has too little memory.
    """

    def prepare() -> _Choice:
        tensors = select()
        find_managed(tensors.values())
        for name, tensor in tensors.items():
            check_tensor(name, tensor)
        tied = tied_tensors(tensors)
        if not tied:
            raise ValueError("params must hold at least one parameter to average, got none")
        first = {name: same[0] for name, same in tied.items()}
        if known is not None and known.holds(list(first.values())):
            return _Choice(tied, known.lines, known.positions, known)
        check_workers(tensors, comm)
        return _Choice(tied, _lines(first), _positions(first), None)

    if in_round and known is not None:
        # Errors are raised again below, where the other ranks learn of them.
        with suppress(Exception):
            if prepare().known is not None:
                known.note_checked()
                return known
    choice, alike = agreed_beside(
        comm,
        "parameters",
        prepare,
        lambda made: made.lines,
        lambda made: made.positions,
        label="" if known is None else "other parameters than in the last round",
    )
    if alike and choice.known is not None:
        return choice.known
    staying = set() if alike or known is None else _unmoved(choice.tied, known, comm)
    give_places(choice.tied, comm, move_all=not alike, staying=staying)
    return Placed({name: same[0] for name, same in choice.tied.items()})


def _unmoved(tied: Mapping[str, Sequence[Tensor]], known: Placed, comm: Communicator) -> set[str]:
    """The names of tensors that have the same place of ``known`` on all ranks. Collective.

    An averager recognizes parameters by their places, so new ones would discard their state.
    """
    numbers = {id(t): number for number, (t, place) in enumerate(known) if place_of(t) is place}
    mine = [numbers.get(id(tensors[0])) for tensors in tied.values()]
    reports = comm.collect_ranks(mine)
    of_workers = [reports[comm.ranks_of(worker)[comm.part]] for worker in range(comm.size)]
    return {
        name
        for name, *found in zip(tied, *of_workers, strict=True)
        if None not in found and len(set(found)) == 1
    }


@dataclass(frozen=True)
class _Choice:
    tied: Mapping[str, Sequence[Tensor]]
    lines: Sequence[str]
    positions: Sequence[str]
    known: Placed | None


def tied_tensors(tensors: Mapping[str, Tensor]) -> dict[str, list[Tensor]]:
    """The tensors by their first names; tied tensors, which share memory, are in one list."""
    names: dict[object, str] = {}
    tied: dict[str, list[Tensor]] = {}
    for name, tensor in tensors.items():
        tied.setdefault(names.setdefault(_memory(tensor), name), []).append(tensor)
    return tied


def _memory(tensor: Tensor) -> object:
    """A key that is equal for two tensors with the same elements in the same memory."""
    if is_sharded(tensor) or tensor.layout is not torch.strided or is_lazy(tensor):
        return id(tensor)
    if tensor.device.type == "meta" or not tensor.numel():
        return id(tensor)
    return (tensor.data_ptr(), tensor.dtype, tuple(tensor.shape), tensor.stride(), tensor.device)


def _lines(tensors: Mapping[str, Tensor]) -> list[str]:
    lines = []
    for name, tensor in tensors.items():
        place = place_of(tensor)
        form = Form.of(memory_of(tensor)) if place is None else place.form
        lines.append(f"parameter {name!r} {form}")
    return lines


def _positions(tensors: Mapping[str, Tensor]) -> list[str]:
    arenas: dict[int, int] = {}
    found = []
    for tensor in tensors.values():
        place = place_of(tensor)
        if place is None:
            found.append("nowhere")
        else:
            number = arenas.setdefault(id(place.arena), len(arenas))
            found.append(f"at {place.arena.slice_of(place.name).start} in arena {number}")
    return found


def give_places(
    tied: Mapping[str, Sequence[Tensor]],
    comm: Communicator,
    *,
    move_all: bool,
    staying: Container[str] = (),
) -> None:
    """Gives the tensors without a place one in a new arena for each dtype. Collective.

    With ``move_all``, the others get new places too, unless their names are in ``staying``.
    """
    hand_back()
    by_dtype: dict[Any, dict[str, Form]] = {}
    places = {
        name: None if move_all and name not in staying else place_of(tensors[0])
        for name, tensors in tied.items()
    }
    taken, moved = {place.name for place in places.values() if place}, {}
    for name, tensors in tied.items():
        if places[name] is None:
            # Names are often positions in groups, which other tensors may have had before.
            while name in taken:
                name += " again"
            taken.add(name)
            moved[name] = tensors
            form = Form.of(memory_of(tensors[0]))
            by_dtype.setdefault(form.array_dtype, {})[name] = form
            if tensors[0].device.type == "cpu":
                keep_freed_memory()
    for dtype, forms in by_dtype.items():
        # The values are fetched when they are needed.
        values = {name: np.zeros(form.array_shape, dtype) for name, form in forms.items()}
        arena = Arena(values, comm, start="keep", grad=False)
        for name, form in forms.items():
            place = Place(arena, name, form, form.tensor(arena[name]))
            for tensor in moved[name]:
                remember(tensor, place)
        del values
        return_freed_memory()


def _sections(wanted: Mapping[Arena, set[str]]) -> list[tuple[Arena, Arena]]:
    """Each arena with itself if all its names are wanted, or else with each wanted section."""
    arenas: list[tuple[Arena, Arena]] = []
    for arena, names in wanted.items():
        if len(names) == len(arena):
            arenas.append((arena, arena))
        else:
            arenas.extend((arena, arena.section(run)) for run in _runs(arena.names, names))
    return arenas


def _runs(order: Sequence[str], names: set[str]) -> list[list[str]]:
    """The names in this order, divided where other names are in between."""
    runs: list[list[str]] = [[]]
    for name in order:
        if name in names:
            runs[-1].append(name)
        elif runs[-1]:
            runs.append([])
    return [run for run in runs if run]
