"""Loads a mixed dict into the arrays and lists that it has, since the program may refer to them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import numpy as np

from localsgd.arrays.layout import byte_range
from localsgd.comm.contract import Array


class InPlaceLoader:
    """Fills each object at most once.

    Entries that are one object now, as in ``{"w": w, "best": w}``, may have been separate when they
    were saved. So only the first is loaded in place, and the others get new objects.
    """

    def __init__(self, reserved: object = ()) -> None:
        """``reserved`` has the arrays and lists that other parts load, at any depth."""
        self._arrays: list[tuple[range, Array]] = []
        self._containers: dict[int, object] = {}
        for node in _nodes(reserved):
            if isinstance(node, np.ndarray):
                self._arrays.append((byte_range(node), node))
            elif isinstance(node, list | Mapping):
                self._containers[id(node)] = node

    def load(self, current: MutableMapping[Any, Any], saved: object) -> None:
        """Gives a dict the saved keys and values."""
        if not isinstance(saved, Mapping):
            raise ValueError(f"a saved dict must be a dict, got {saved!r}")
        entries = self._entries(current, saved)
        current.clear()
        current.update(entries)

    def _entries(self, current: Mapping[Any, Any], saved: Mapping[Any, Any]) -> dict[Any, Any]:
        return {key: self._loaded(current.get(key), value) for key, value in saved.items()}

    def _loaded(self, current: Any, saved: Any) -> Any:
        """``current`` with the saved values if they fit, and otherwise a new object."""
        if isinstance(saved, np.ndarray):
            if not (_fits(current, saved) and self._claim_array(current)):
                return saved
            current[...] = saved
            return current
        if isinstance(saved, list | tuple) and isinstance(current, type(saved)):
            return self._sequence(current, saved) if self._claim(current) else saved
        if isinstance(saved, Mapping) and _holds_state(current):
            return self._mapping(current, saved) if self._claim(current) else saved
        return saved

    def _sequence(self, current: Any, saved: Any) -> Any:
        entries = [*map(self._loaded, current, saved), *saved[len(current) :]]
        if isinstance(current, list):
            current[:] = entries
        is_same = [*map(id, current)] == [*map(id, entries)]
        return current if is_same else tuple(entries)

    def _mapping(self, current: Mapping[Any, Any], saved: Mapping[Any, Any]) -> Any:
        if isinstance(current, MutableMapping):
            self.load(current, saved)
            return current
        entries = self._entries(current, saved)
        is_same = all(current.get(key) is entries.get(key) for key in {*current, *entries})
        return current if is_same else entries

    def _claim(self, container: object) -> bool:
        is_free = id(container) not in self._containers
        self._containers[id(container)] = container
        return is_free

    def _claim_array(self, array: Array) -> bool:
        extent = byte_range(array)
        for taken, other in self._arrays:
            is_near = taken.start < extent.stop and extent.start < taken.stop
            if is_near and np.shares_memory(array, other):
                return False
        self._arrays.append((extent, array))
        return True


def _fits(current: object, saved: Array) -> bool:
    if not isinstance(current, np.ndarray) or not current.flags.writeable:
        return False
    # Files have no byte order.
    return (current.shape, current.dtype.newbyteorder("=")) == (saved.shape, saved.dtype)


def _holds_state(value: object) -> bool:
    """Whether it is a dict with arrays, or with only lists.

    Other nested dicts are replaced, so that loading never overwrites this job's configuration.
    """
    if not isinstance(value, Mapping):
        return False
    has_arrays = any(isinstance(node, np.ndarray) for node in _nodes(value))
    return has_arrays or all(isinstance(entry, list) for entry in value.values())


def _nodes(tree: object) -> Iterator[object]:
    yield tree
    if isinstance(tree, Mapping | list | tuple):
        for child in tree.values() if isinstance(tree, Mapping) else tree:
            yield from _nodes(child)
