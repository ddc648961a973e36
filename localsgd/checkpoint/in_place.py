"""Loads a mixed dict into the arrays and lists that it has, since the program may refer to them."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import numpy as np

from localsgd.arrays.layout import byte_range
from localsgd.checkpoint.trees import array_pairs, checksum, memory_of, nodes
from localsgd.comm.contract import Array


class InPlaceLoader:
    """Fills each object at most once.

    Entries that are one object now, as in ``{"w": w, "best": w}``, may have been separate when they
    were saved. So only the first is loaded in place, and the others get new objects.
    """

    def __init__(self) -> None:
        self._claimed = _Objects()

    def protect(self, state: object, *, among: object) -> None:
        """Never fills those arrays and lists of ``among`` that are part of another state."""
        for node in shared(state, among=among):
            self._claimed.add(node)

    def protect_changed(self, current: object, expected: object) -> None:
        """Never fills those arrays of ``current`` whose values are not the expected ones."""
        for array in _changed(current, expected):
            self._claimed.add(array)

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
            if not (_fits(current, saved) and self._claim(current)):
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

    def _claim(self, node: object) -> bool:
        is_free = node not in self._claimed
        if is_free:
            self._claimed.add(node)
        return is_free


def replace_changed(current: MutableMapping[Any, Any], saved: object) -> None:
    """Gives a loaded dict new arrays for those that a later part has overwritten."""
    if changed := list(_changed(current, saved)):
        loader = InPlaceLoader()
        loader.protect(changed, among=current)
        loader.load(current, saved)


def replace_all(current: MutableMapping[Any, Any], saved: object) -> None:
    """Gives a dict the saved keys and objects, and leaves its former objects unchanged."""
    current.clear()
    InPlaceLoader().load(current, saved)


def shared(state: object, *, among: object) -> list[object]:
    """Those arrays, lists and dicts of ``among`` that are part of another state."""
    foreign = _Objects()
    for node in nodes(state):
        foreign.add(node)
    return [node for node in nodes(among) if node in foreign]


def _changed(current: object, expected: object) -> Iterator[Array]:
    """The arrays of a tree that differ from those at the same place in another one."""
    for array, other in array_pairs(current, expected):
        if array is not other and checksum(array) != checksum(other):
            yield array


class _Objects:
    """A set of containers by identity, and of arrays by their memory."""

    def __init__(self) -> None:
        # Sorted by address, since a replay buffer can have very many.
        self._arrays: list[tuple[range, Array]] = []
        self._longest_bytes = 0
        self._containers: dict[int, object] = {}

    def add(self, node: object) -> None:
        if isinstance(node, np.ndarray):
            extent = byte_range(node)
            insort(self._arrays, (extent, node), key=_start)
            self._longest_bytes = max(self._longest_bytes, len(extent))
        elif isinstance(node, list | Mapping):
            self._containers[id(node)] = node

    def __contains__(self, node: object) -> bool:
        if not isinstance(node, np.ndarray):
            return id(node) in self._containers
        extent = byte_range(node)
        first = bisect_left(self._arrays, extent.start - self._longest_bytes, key=_start)
        last = bisect_left(self._arrays, extent.stop, key=_start)
        return any(
            np.shares_memory(node, array)
            for other, array in self._arrays[first:last]
            if extent.start < other.stop
        )


def _start(entry: tuple[range, Array]) -> int:
    return entry[0].start


def _fits(current: object, saved: Array) -> bool:
    if not isinstance(current, np.ndarray) or not current.flags.writeable or _is_in_file(current):
        return False
    # Files have no byte order.
    return (current.shape, current.dtype.newbyteorder("=")) == (saved.shape, saved.dtype)


def _is_in_file(array: Array) -> bool:
    """Whether it is a slice of a mapped file, which may be a data set."""
    whole = memory_of(array)
    # A copy of a mapped array has the same class, but no base.
    return isinstance(whole, np.memmap) and whole.base is not None and array.nbytes < whole.nbytes


def _holds_state(value: object) -> bool:
    """Whether it is a dict with arrays, or with only lists.

    Other nested dicts are replaced, so that loading never overwrites this job's configuration.
    """
    if not isinstance(value, Mapping):
        return False
    has_arrays = any(isinstance(node, np.ndarray) for node in nodes(value))
    return has_arrays or all(isinstance(entry, list) for entry in value.values())
