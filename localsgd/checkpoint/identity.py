"""Tells the trainings of a process apart, since it may make a ``Checkpoints`` for each save."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from localsgd.arrays import Arena
from localsgd.checkpoint.lineage import History

# By the ids of a training's objects, and by folder: the history that it has last saved or loaded.
_HISTORIES: dict[frozenset[int], dict[Path, History]] = {}


def histories_of(parts: Iterable[object]) -> dict[Path, History]:
    """The same dict for all parts of one training, and a new one if that cannot be told."""
    objects = _identifying(parts)
    key = frozenset(map(id, objects))
    if objects and key not in _HISTORIES:
        try:
            for each in objects:
                # Its id may then be used again.
                weakref.finalize(each, _HISTORIES.pop, key, None)
        except TypeError:
            return {}
        _HISTORIES[key] = {}
    return _HISTORIES.get(key, {})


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


def _is_array(value: object) -> bool:
    return getattr(value, "ndim", 0) > 0


def _trains(part: object) -> bool:
    names = "parameters", "param_groups", "averager", "average_parameters"
    return isinstance(part, Arena) or any(hasattr(part, name) for name in names)
