"""Loads a mixed dict into the arrays and lists that it has, since the program may refer to them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, MutableMapping
from typing import Any

import numpy as np

from localsgd.comm.communicator import Array
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, checksum, memory_of, nodes


class InPlaceLoader:
    """Fills each container once; another entry with that container gets a new one if it differs.

    Args:
        separated: the entries that get a new array, although theirs fits.
        followers: the entries whose array gets its values from another part.
    """

    def __init__(
        self, separated: Collection[KeyPath] = (), followers: Collection[KeyPath] = ()
    ) -> None:
        self._separated = separated
        self._followers = followers
        self._filled: dict[int, object] = {}

    def protect(self, state: object) -> None:
        """Never fills the lists of numbers in the state of another part."""
        for node in nodes(state):
            if isinstance(node, list) and not arrays_in(node):
                self._filled[id(node)] = node

    def load(self, current: MutableMapping[Any, Any], saved: object, path: KeyPath = ()) -> None:
        """Gives a dict the saved keys and values."""
        if not isinstance(saved, Mapping):
            raise ValueError(f"a saved dict must be a dict, got {saved!r}")
        entries = self._entries(current, saved, path)
        current.clear()
        current.update(entries)

    def _entries(
        self, current: Mapping[Any, Any], saved: Mapping[Any, Any], path: KeyPath
    ) -> dict[Any, Any]:
        return {
            key: self._loaded(current.get(key), value, (*path, key)) for key, value in saved.items()
        }

    def _loaded(self, current: Any, saved: Any, path: KeyPath) -> Any:
        """``current`` with the saved values if they fit, and otherwise a new object."""
        if isinstance(saved, np.ndarray):
            if not fits(current, saved) or path in self._separated:
                return saved
            if path not in self._followers:
                current[...] = saved
            return current
        if not is_filled_by(current, saved):
            return saved
        if id(current) in self._filled:
            return current if self._is_tied(current, saved, path) else saved
        self._filled[id(current)] = current
        if isinstance(saved, Mapping):
            return self._mapping(current, saved, path)
        return self._sequence(current, saved, path)

    def _is_tied(self, current: object, saved: object, path: KeyPath) -> bool:
        """Whether a container that is filled through another entry also serves this one."""
        if paths := arrays_in(current, path).keys():
            is_separated = any(entry in self._separated for entry in paths)
            return paths == arrays_in(saved, path).keys() and not is_separated
        return checksum(current) == checksum(saved)

    def _sequence(self, current: Any, saved: Any, path: KeyPath) -> Any:
        paths = [(*path, index) for index in range(len(current))]
        entries = [*map(self._loaded, current, saved, paths), *saved[len(current) :]]
        if isinstance(current, list):
            current[:] = entries
        is_same = [*map(id, current)] == [*map(id, entries)]
        return current if is_same else tuple(entries)

    def _mapping(self, current: Mapping[Any, Any], saved: Mapping[Any, Any], path: KeyPath) -> Any:
        if isinstance(current, MutableMapping):
            self.load(current, saved, path)
            return current
        entries = self._entries(current, saved, path)
        is_same = all(current.get(key) is entries.get(key) for key in {*current, *entries})
        return current if is_same else entries


def replace_all(current: MutableMapping[Any, Any], saved: object) -> None:
    """Gives a dict the saved keys and objects, and leaves its former objects unchanged."""
    current.clear()
    InPlaceLoader().load(current, saved)


def is_filled_by(current: object, saved: object) -> bool:
    """Whether a nested container gets the saved entries, instead of being replaced."""
    if isinstance(saved, list | tuple):
        return isinstance(current, type(saved))
    return isinstance(saved, Mapping) and _holds_state(current)


def fits(current: object, saved: object) -> bool:
    """Whether an entry of a mixed dict is an array that gets the saved values."""
    return has_same_form(current, saved) and not is_in_file(current)


def has_same_form(current: object, saved: object) -> bool:
    """Whether it is a writeable array with the saved shape and dtype."""
    if not isinstance(current, np.ndarray) or not isinstance(saved, np.ndarray):
        return False
    # Files have no byte order.
    is_same = (current.shape, current.dtype.newbyteorder("=")) == (saved.shape, saved.dtype)
    return is_same and current.flags.writeable


def is_in_file(array: Array | Any) -> bool:
    """Whether it is a slice of a mapped file, which may be a data set."""
    whole = memory_of(array)
    # A copy of a mapped array has the same class, but no base.
    return isinstance(whole, np.memmap) and whole.base is not None and array.nbytes < whole.nbytes


def _holds_state(value: object) -> bool:
    """Whether it is a dict with arrays or tensors, or with only lists.

    Other nested dicts are replaced, so that loading never overwrites this job's configuration.
    """
    if not isinstance(value, Mapping):
        return False
    has_arrays = any(hasattr(node, "__dlpack__") for node in nodes(value))
    return has_arrays or all(isinstance(entry, list) for entry in value.values())
