"""Tells the trainings of a process apart, since it may make a ``Checkpoints`` for each save."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from localsgd.arrays import Arena
from localsgd.operations.checkpoint.lineage import History
from localsgd.operations.checkpoint.trees import KeyPath


@dataclass
class Training:
    """What all ``Checkpoints`` of one training share.

    Attributes:
        histories: by folder, the one that it has last saved or loaded.
        infinities: for each weight, the number that it may have.
    """

    histories: dict[Path, History] = field(default_factory=dict)
    infinities: dict[KeyPath, int] = field(default_factory=dict)


# By the ids of a training's objects.
_TRAININGS: dict[frozenset[int], Training] = {}
# Dicts and lists allow no weak references, so they are kept here by their ids, each in a list.
_PINNED: dict[int, list[object]] = {}


def training_of(parts: Iterable[object]) -> Training:
    """The same object for all parts of one training, and a new one if that cannot be told."""
    parts = list(parts)
    objects = _identifying(parts)
    identities = [objects]
    if not any(map(_trains, objects)):
        # A loop may replace the arrays in its dict, or put the same arrays into a new one.
        containers = [part for part in parts if _has_arrays(part)]
        identities.append([*containers, *(each for each in objects if not _is_array(each))])
    by_key = {frozenset(map(id, identity)): identity for identity in identities if identity}
    training = next((_TRAININGS[key] for key in by_key if key in _TRAININGS), Training())
    for key, identity in by_key.items():
        if key not in _TRAININGS:
            _TRAININGS[key] = training
            for each in identity:
                _forget_with(each, key)
    return training


def _forget_with(owner: object, key: frozenset[int]) -> None:
    """Removes a key when one of its objects is gone, since that id may then be used again."""
    try:
        weakref.finalize(owner, _TRAININGS.pop, key, None)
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
            for key in _TRAININGS.copy():
                if address in key:
                    _TRAININGS.pop(key, None)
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
