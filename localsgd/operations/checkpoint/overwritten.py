"""Notices if a load overwrites an array that another entry has just loaded from another folder.

That is right for pretrained weights, which a resumed run replaces. But if the job goes on saving to
the earlier folder, that run would continue with the values of another, so it is refused then. The
records outlive their ``Checkpoints``, since a program may make one for each load.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any
from weakref import ref

from localsgd.arrays.arena import NamedViews
from localsgd.comm.communicator import Array, Communicator
from localsgd.operations.checkpoint.identity import weak_reference
from localsgd.operations.checkpoint.load_plan import LoadPlan
from localsgd.operations.checkpoint.memory import overlapping
from localsgd.operations.checkpoint.savable import Part, has_numbers
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, checksum, name_entry


@dataclass
class _Record:
    """An array as a load has left it.

    Attributes:
        tree: the dict that has it; None for an arena or the parameters of a training.
        place: equal for all paths that lead to one entry of one container.
        has_numbers: whether the dict has more than a model.
    """

    folder: Path
    step: int
    path: KeyPath
    array: ref[Array]
    tree: Callable[[], Any] | None
    place: object
    has_numbers: bool
    checksum: int = 0

    @property
    def owner(self) -> Any:
        """The dict, if there is one and the program still has it."""
        return None if self.tree is None else self.tree()


class _Loads(threading.local):
    """The loads of one worker; other threads may be other workers."""

    def __init__(self) -> None:
        self.records: list[_Record] = []
        # By folder: why the job must not go on saving there, and what it has loaded from there.
        self.refusals: dict[Path, tuple[str, list[_Record]]] = {}


_LOADS = _Loads()


@contextmanager
def recording_load(
    folder: Path, step: int, parts: Mapping[str, Part], plan: LoadPlan, comm: Communicator
) -> Iterator[None]:
    """A block that carries out the plan. Collective."""
    new = list(_records_of(folder, step, parts, plan))
    old = [record for record in _LOADS.records if record.array() is not None]
    records = old + new
    arrays: dict[int, Any] = {index: record.array() for index, record in enumerate(records)}
    superseded = set()
    endangered = []
    for group in overlapping(arrays):
        loading = [records[index] for index in group if index >= len(old)]
        places = {record.place for record in loading}
        trees = {id(record.owner) for record in loading}
        for index in (index for index in group if index < len(old) and loading):
            record = old[index]
            superseded.add(index)
            has_place = record.place in places and (record.tree is None or record.owner is not None)
            # Two dicts around one model may both follow it, unless it goes back to an earlier step.
            is_same = has_place and (id(record.owner) in trees or step >= record.step)
            # Once the program has trained, a load goes back on purpose.
            if (
                record.folder != folder
                and not is_same
                and checksum(arrays[index]) == record.checksum
            ):
                kept = arrays[index].copy() if record.has_numbers and not has_place else None
                endangered.append((record, arrays[index], kept, loading[0]))
    yield
    refusals = {}
    for record, array, kept, other in endangered:
        if checksum(array) != record.checksum:
            refusals[str(record.folder)] = _refusal(record, other)
            _keep_values(record, array, kept)
    _LOADS.refusals.pop(folder, None)
    for of_rank in comm.collect(refusals):
        for name, text in of_rank.items():
            loaded = [record for record in old if record.folder == Path(name)]
            _LOADS.refusals[Path(name)] = text, loaded
    for record in new:
        record.checksum = checksum(record.array())
    _LOADS.records = [record for index, record in enumerate(records) if index not in superseded]


def require_not_overwritten(folder: Path, parts: Iterable[Part]) -> None:
    """Raises ValueError if these parts were loaded from the folder, and then from another one."""
    if folder not in _LOADS.refusals:
        return
    text, records = _LOADS.refusals[folder]
    trees = [part.values for part in parts if part.values is not None]
    own = {*map(id, trees), *map(id, arrays_in(trees).values())}
    for record in records:
        if id(record.array()) in own or id(record.owner) in own:
            raise ValueError(text)
    if all(record.array() is None and record.owner is None for record in records):
        del _LOADS.refusals[folder]


def _records_of(
    folder: Path, step: int, parts: Mapping[str, Part], plan: LoadPlan
) -> Iterator[_Record]:
    with_numbers = {name for name, part in parts.items() if has_numbers(part.values)}
    for path, entry in plan.filled.items():
        values = parts[path[0]].values
        tree = None
        place = None
        if not entry.is_fixed:
            tree = weak_reference(values)
            container = reduce(getitem, path[1:-1], values)
            if not isinstance(container, NamedViews):
                place = id(container), path[-1]
        yield _Record(folder, step, path, ref(entry.array), tree, place, path[0] in with_numbers)


def _keep_values(record: _Record, array: Array, kept: Array | None) -> None:
    """Gives a dict a copy with the values that it has loaded, if it still has the array."""
    if kept is not None and record.owner is not None:
        with suppress(LookupError, TypeError):
            container = reduce(getitem, record.path[1:-1], record.owner)
            if container[record.path[-1]] is array and record.place is not None:
                container[record.path[-1]] = kept


def _refusal(record: _Record, other: _Record) -> str:
    return (
        f"{name_entry(record.path)} was loaded from {record.folder}, and then overwritten by "
        f"{name_entry(other.path)} from {other.folder}, since they share their memory: begin the "
        "one that you do not train with a copy, as in w.copy(). To continue from the other "
        "folder's values, load them into the same dict"
    )
