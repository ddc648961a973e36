"""Decides, before anything changes, which arrays a load fills and which entries get new ones.

Entries that share memory stay tied if they were tied when they were saved. Otherwise one array
would need two values, as after ``best = w``. An arena then keeps its memory, and the dicts get new
arrays. So do all entries if nothing else refers to the array. In any other case, it is unknown
which entry the program trains, and the load is refused.
"""

from __future__ import annotations

import gc
from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from localsgd.comm.communicator import Array
from localsgd.operations.checkpoint.in_place import fits, has_same_form, is_filled_by, is_in_file
from localsgd.operations.checkpoint.memory import Memory, References, can_hold, overlapping
from localsgd.operations.checkpoint.savable import Part, has_mean, state_if_any
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, children, name_entry

_COPY_ADVICE = "begin the one that you do not train with a copy, as in w.copy()"


@dataclass
class Entry:
    """An array of a part, and the values that it must have after the load.

    Attributes:
        path: the part's name, and the keys within it.
        is_held: whether the program has a way to the array that a new array would not change.
        is_fixed: whether the part cannot get a new array, like an arena.
        was_tied: whether it shared memory when it was saved; None if that was not recorded.
    """

    path: KeyPath
    array: Array
    saved: Any
    is_held: bool = True
    is_fixed: bool = False
    was_tied: bool | None = None


@dataclass
class LoadPlan:
    """What a load does to the arrays of dicts and arenas.

    Attributes:
        filled: the entries that get the saved values in place.
        separated: those that get a new array, since they must no longer share memory.
        tied: those that are filled, and share memory with another one.
        followers: those of mixed dicts that are filled through a flat dict or an arena.
    """

    filled: dict[KeyPath, Entry] = field(default_factory=dict)
    separated: set[KeyPath] = field(default_factory=set)
    tied: set[KeyPath] = field(default_factory=set)
    followers: set[KeyPath] = field(default_factory=set)


def plan_load(
    parts: Mapping[str, Part], states: Mapping[str, Any], tied: Mapping[str, Collection[KeyPath]]
) -> LoadPlan:
    """The plan for loading these states; the other parts must stay as they are.

    Args:
        tied: for each part, the entries that shared memory when they were saved, if that is known.

    Raises:
        ValueError: if an array of the program cannot get its saved values.
    """
    try:
        return _plan(parts, states, tied)
    except ValueError:
        pass
    # Garbage may be what refers to the array.
    gc.collect()
    return _plan(parts, states, tied)


def _plan(
    parts: Mapping[str, Part], states: Mapping[str, Any], tied: Mapping[str, Collection[KeyPath]]
) -> LoadPlan:
    references = References(part.values for part in parts.values() if part.values is not None)
    plan = LoadPlan()
    unloaded = {}
    for name, part in parts.items():
        for entry in _entries_of(name, part, states, references):
            if name not in states:
                entry.saved = entry.array
                unloaded[entry.path] = entry
            elif (fits if part.is_mixed else has_same_form)(entry.array, entry.saved):
                entry.was_tied = entry.path[1:] in tied[name] if name in tied else None
                plan.filled[entry.path] = entry
            elif part.is_mixed and entry.is_held and _is_trainable(entry.array):
                raise ValueError(_cannot_fill(entry))
    entries = unloaded | plan.filled
    for paths in overlapping({path: entry.array for path, entry in entries.items()}):
        mixed = {path for path in paths if path in plan.filled and parts[path[0]].is_mixed}
        # A flat dict is the model itself, which parts that are not loaded may follow.
        others = [plan.filled[path] for path in paths if path in plan.filled and path not in mixed]
        model = Memory(entry.array for entry in others)
        followers = {path for path in mixed if model.covers(entries[path].array)}
        group = [entries[path] for path in paths if path in plan.filled or mixed - followers]
        separated = _to_separate(group, unloaded)
        plan.separated |= separated
        if not separated:
            plan.followers |= followers
        plan.tied |= (plan.filled.keys() & paths) - separated
    for path in plan.separated:
        del plan.filled[path]
    return plan


def _entries_of(
    name: str, part: Part, states: Mapping[str, Any], references: References
) -> Iterator[Entry]:
    if part.is_fixed or part.values is None:
        is_needed = part.is_fixed if name in states else part.owns_arrays or part.values is not None
        saved = arrays_in(states.get(name), (name,)) if is_needed else {}
        for path, array in arrays_in(state_if_any(part) if is_needed else None, (name,)).items():
            yield Entry(path, array, saved.get(path), is_fixed=part.is_fixed)
    else:
        saved = states.get(name, part.values)
        is_held = references.is_repeated(part.values)
        yield from _nested_entries(part.values, saved, (name,), references, is_held=is_held)


def _nested_entries(
    tree: object, saved: object, path: KeyPath, references: References, *, is_held: bool
) -> Iterator[Entry]:
    saved_children = children(saved)
    for key, child in children(tree).items():
        wanted = saved_children.get(key)
        if isinstance(child, np.ndarray):
            yield Entry((*path, key), child, wanted, is_held or references.is_held(child))
        elif isinstance(child, Mapping | list | tuple):
            is_filled = is_filled_by(child, wanted)
            # Whoever has such a container sees the new arrays in it.
            follows = is_filled and isinstance(child, MutableMapping | list)
            follows &= not references.is_repeated(child)
            yield from _nested_entries(
                child,
                wanted if is_filled else None,
                (*path, key),
                references,
                is_held=is_held or (references.is_held(child) and not follows),
            )


def _to_separate(group: Sequence[Entry], unloaded: Collection[KeyPath]) -> set[KeyPath]:
    """The entries of an overlapping group that need new arrays; raises if that is ambiguous."""
    conflict = _conflict(group)
    if conflict is None:
        return set()
    is_ambiguous = any(entry.is_held for entry in group)
    if not is_ambiguous or any(entry.is_fixed for entry in group):
        separated = {
            entry.path
            for entry in group
            if not (entry.is_fixed or entry.path in unloaded)
            and (not entry.was_tied or any(other.path in unloaded for other in group))
        }
        conflict = _conflict([entry for entry in group if entry.path not in separated])
        if conflict is None:
            return separated
    first, second = (name_entry(entry.path) for entry in conflict)
    raise ValueError(
        f"{first} and {second} share their memory, but the checkpoint needs separate arrays for "
        f"them: {_COPY_ADVICE}"
    )


def _conflict(group: Sequence[Entry]) -> tuple[Entry, Entry] | None:
    """Two entries that cannot go on sharing memory, if there are any."""
    if len(group) < 2:
        return None
    # Equal values may be chance, as if the last step had the best weights.
    suspects = [entry for entry in group if entry.was_tied is False]
    is_consistent = _agree(group)
    for entry in suspects if is_consistent else group:
        for other in group:
            shares = other is not entry and np.shares_memory(entry.array, other.array)
            if shares and (entry.was_tied is False or not _agree([entry, other])):
                return entry, other
    return None


def _agree(entries: Sequence[Entry]) -> bool:
    return can_hold([entry.array for entry in entries], [entry.saved for entry in entries])


def _is_trainable(array: Array) -> bool:
    is_float = has_mean(array) or array.dtype.kind in "fc"
    return is_float and array.size > 0 and array.flags.writeable


def _cannot_fill(entry: Entry) -> str:
    array = entry.array
    saved = entry.saved
    if not isinstance(saved, np.ndarray):
        problem = "the checkpoint has no array for it"
    elif has_same_form(array, saved) and is_in_file(array):
        problem = "it is a slice of a mapped file, which only a dict of nothing but arrays fills"
    else:
        problem = (
            f"the saved one must have shape {array.shape} and dtype {array.dtype}, got "
            f"{saved.shape} and {saved.dtype}"
        )
    return (
        f"the program refers to the array of {name_entry(entry.path)}, which cannot be filled: "
        f"{problem}. If you do not train that array, begin the entry with a copy, or call "
        "load(in_place=False)"
    )


def shared_with(path: KeyPath, name: str) -> ValueError:
    """The error if an object turns out to keep the array of a dict, with other values."""
    return ValueError(
        f"{name_entry(path)} and parts[{name!r}] share an array, but the checkpoint needs separate "
        f"ones for them: {_COPY_ADVICE}"
    )
