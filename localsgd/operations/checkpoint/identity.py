"""Tells the trainings of a process apart, since it may make a ``Checkpoints`` for each save."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from localsgd.arrays import Arena
from localsgd.operations.checkpoint.lineage import History

# By the ids of a training's objects, and by folder: the history that it has last saved or loaded.
_HISTORIES: dict[frozenset[int], dict[Path, History]] = {}
# Dicts and lists allow no weak references, so they are kept here by their ids, each in a list.
_PINNED: dict[int, list[object]] = {}


def histories_of(parts: Iterable[object]) -> dict[Path, History]:
    """The same dict for all parts of one training, and a new one if that cannot be told."""
    parts = list(parts)
    objects = _identifying(parts)
    identities = [objects]
    if not any(map(_trains, objects)):
        # A loop may replace the arrays in its dict, or put the same arrays into a new one.
        containers = [part for part in parts if _has_arrays(part)]
        identities.append([*containers, *(each for each in objects if not _is_array(each))])
    by_key = {frozenset(map(id, identity)): identity for identity in identities if identity}
    histories = next((_HISTORIES[key] for key in by_key if key in _HISTORIES), {})
    for key, identity in by_key.items():
        if key not in _HISTORIES:
            _HISTORIES[key] = histories
            for each in identity:
                _forget_with(each, key)
    return histories


def _forget_with(owner: object, key: frozenset[int]) -> None:
    """Removes a key when one of its objects is gone, since that id may then be used again."""
    try:
        weakref.finalize(owner, _HISTORIES.pop, key, None)
    except TypeError:
        # This pins it, and ``_release_unused`` removes the key.
        weak_reference(owner)


def weak_reference(owner: object) -> Callable[[], Any]:
    """As ``weakref.ref``, but also for a dict, which then lives until a garbage collection."""
    try:
        return weakref.ref(owner)
    except TypeError:
        holder = _PINNED.setdefault(id(owner), [owner])
        if _release_unused not in gc.callbacks:
            gc.callbacks.append(_release_unused)
        return lambda: holder[0]


def _release_unused(phase: str, info: object) -> None:
    """Frees the pinned objects that the program no longer has, at each garbage collection."""
    unused = [object()]
    for address, holder in _PINNED.copy().items():
        if sys.getrefcount(holder[0]) == sys.getrefcount(unused[0]):
            for key in _HISTORIES.copy():
                if address in key:
                    _HISTORIES.pop(key, None)
            del _PINNED[address]
            holder[0] = None


def _identifying(parts: Iterable[object]) -> list[object]:
    """The models and optimizers; without any, all arrays and objects with a state.

    Two trainings may share a sampler or their settings, and one may put its step in a new dict.
    """
    objects: list[object] = []
    for part in parts:
        if isinstance(part, Arena) or hasattr(part, "state_dict"):
            objects.append(part)
        elif isinstance(part, Mapping | Sequence):
            values = part.values() if isinstance(part, Mapping) else part
            objects += [value for value in values if _trains(value) or _is_array(value)]
    return [*filter(_trains, objects)] or objects


def _has_arrays(part: object) -> bool:
    """Whether it is a dict, list or tuple with an array at any depth."""
    if not isinstance(part, Mapping | list | tuple):
        return False
    values = part.values() if isinstance(part, Mapping) else part
    return any(_is_array(value) or _has_arrays(value) for value in values)


def _is_array(value: object) -> bool:
    return getattr(value, "ndim", 0) > 0


def _trains(part: object) -> bool:
    names = "parameters", "param_groups", "averager", "average_parameters"
    return isinstance(part, Arena) or any(hasattr(part, name) for name in names)
