"""Watches a dict from its load until its next save, since later loads overwrite its objects.

The records belong to the dicts, because a program may make a ``Checkpoints`` for each load.
"""

from __future__ import annotations

import sys
import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, NamedTuple
from weakref import ref

import numpy as np

from localsgd.checkpoint.identity import weak_reference
from localsgd.checkpoint.in_place import shared
from localsgd.checkpoint.savable import Part
from localsgd.checkpoint.trees import arrays_in, checksum, memory_of, nodes
from localsgd.checks import caller_level
from localsgd.comm.contract import Array
from localsgd.comm.dtypes import FLOATS

# A warning lists at most so many arrays.
_MOST_NAMED = 4


class _Copy(NamedTuple):
    """An entry that a dict has in place of an object which another dict's load has overwritten."""

    entry: object
    checksum: int
    original: object
    original_checksum: int


class _Record:
    """A dict as a load has left it.

    Attributes:
        checksums, references: those of its arrays and containers, by id.
        filled: the arrays of a mixed dict before the load.
        copies: by key, the entries that it got when another dict was loaded.
    """

    def __init__(self, name: str, part: Part, earlier_arrays: list[ref[Array]]) -> None:
        self.name = name
        self.values = weak_reference(part.values)
        self.thread = threading.current_thread()
        self.is_mixed = part.is_mixed
        self.checksums = _checksums(part.values)
        self.references = _references(part.values)
        self.filled = earlier_arrays if part.is_mixed else []
        self.copies: dict[Any, _Copy] = {}

    def is_unchanged(self, node: object) -> bool:
        return id(node) in self.checksums and self.checksums[id(node)] == checksum(node)

    def kept(self) -> list[object]:
        """The loaded objects to which the program has taken a reference since."""
        counts = _references(self.values())
        more = {key for key, count in counts.items() if count > self.references.get(key, count)}
        taken = (node for node in nodes(self.values()) if id(node) in more)
        return [node for node in taken if self.is_unchanged(node)]

    def restore(self, earlier: dict[Any, Any]) -> None:
        """Gives the dict these copies for the entries that have changed."""
        values = self.values()
        for key, entry in earlier.items():
            copy = _Copy(entry, checksum(entry), values[key], checksum(values[key]))
            if copy.checksum != copy.original_checksum:
                values[key] = entry
                self.copies[key] = copy

    def share_again(self, *, only_trained: bool) -> list[Any]:
        """Puts the originals back where the program has not used the copy; returns their keys."""
        values = self.values()
        self.copies = {
            key: copy
            for key, copy in self.copies.items()
            if values.get(key) is copy.entry and checksum(copy.entry) == copy.checksum
        }
        keys = [
            key
            for key, copy in self.copies.items()
            if not only_trained or checksum(copy.original) != copy.original_checksum
        ]
        for key in keys:
            values[key] = self.copies.pop(key).original
        return keys


# By the id of the dict.
_RECORDS: dict[int, _Record] = {}


class LoadedDicts:
    """The watch over the dicts of one ``Checkpoints``."""

    def __init__(self, parts: Mapping[str, Part], *, warns: bool) -> None:
        self._parts = parts
        self._warns = warns
        self._earlier_arrays: dict[str, list[ref[Array]]] = {}
        # The memory of the arrays that the last load has taken out of dicts, by their entries.
        self._replaced: dict[str, ref[Array]] = {}

    @contextmanager
    def loading(self, names: list[str], *, in_place: bool) -> Iterator[None]:
        """A block that loads these parts; mixed dicts that were loaded before keep their values."""
        parts = {name: self._parts[name] for name in names if _is_dict(self._parts[name])}
        arrays = {name: [*map(ref, arrays_in(parts[name].values).values())] for name in parts}
        records = {name: record for name in parts if (record := _take_record(parts[name]))}
        kept = {name: records[name].kept() for name in records if parts[name].is_mixed}
        for record in records.values():
            record.share_again(only_trained=False)
        others = list(_endangered(list(parts.values())))
        dicts = {f"parts[{name!r}]": part.values for name, part in parts.items()}
        for record, _ in others:
            dicts[f"the earlier loaded parts[{record.name!r}]"] = record.values()
        trainable = _trainable_in(dicts) if in_place and self._warns else {}
        yield
        for record, earlier in others:
            record.restore(earlier)
        current = _trainable_in(dicts) if trainable else {}
        self._replaced = {
            entry: ref(memory_of(array))
            for entry, array in trainable.items()
            if current.get(entry) is not array
        }
        for name, taken in kept.items():
            self._warn_if_overwritten(name, taken, records[name])
        self._earlier_arrays = arrays

    def record(self) -> None:
        """Call it after a load, when only the program refers to what was read."""
        while self._earlier_arrays:
            name, arrays = self._earlier_arrays.popitem()
            part = self._parts[name]
            _RECORDS[id(part.values)] = _Record(name, part, arrays)
        in_use = [entry for entry, memory in self._replaced.items() if memory() is not None]
        self._replaced = {}
        if in_use:
            _warn_of_new_arrays(in_use)

    def before_save(self) -> None:
        """Reacts to what the training has done with the loaded objects."""
        for name, part in self._parts.items():
            if (record := _take_record(part)) is None:
                continue
            keys = record.share_again(only_trained=True)
            if keys and self._warns:
                warnings.warn(
                    f"{name!r} shares {keys[0]!r} with a dict that was loaded later and is trained "
                    "in place, so it saves the current values: to keep those that it has loaded, "
                    "begin with a copy",
                    stacklevel=caller_level(),
                )
            if record.copies:
                _RECORDS[id(part.values)] = record
            elif self._warns:
                self._warn_if_replaced(name, record)

    def _warn_if_replaced(self, name: str, record: _Record) -> None:
        """Warns if the program keeps a filled array, but has put another one into the dict."""
        current = set(map(id, arrays_in(record.values()).values()))
        for array in (filled() for filled in record.filled):
            if array is not None and id(array) not in current and record.is_unchanged(array):
                _warn_of_reference(name, array)
                return

    def _warn_if_overwritten(self, name: str, taken: list[object], record: _Record) -> None:
        if not self._warns:
            return
        current = set(map(id, arrays_in(self._parts[name].values).values()))
        for node in taken:
            if id(node) in current or not record.is_unchanged(node):
                _warn_of_reference(name, node)
                return


def _is_dict(part: Part) -> bool:
    return part.is_mixed or isinstance(part.values, dict)


def _take_record(part: Part) -> _Record | None:
    record = _RECORDS.pop(id(part.values), None)
    return record if record is not None and record.values() is part.values else None


def _endangered(loading: list[Part]) -> Iterator[tuple[_Record, dict[Any, Any]]]:
    """Other dicts whose loaded values are in objects of these, each with a copy."""
    for key, record in _RECORDS.copy().items():
        values = record.values()
        if values is None:
            _RECORDS.pop(key, None)
        # Other threads may be other workers.
        if values is None or record.thread is not threading.current_thread():
            continue
        # A flat dict always keeps its arrays, so it follows the last load.
        if not record.is_mixed:
            continue
        targets = [part.values for part in loading]
        common = shared(targets, among=values)
        is_nested = any(node is whole for node in common for whole in (values, *targets))
        if common and not is_nested and all(map(record.is_unchanged, common)):
            yield record, deepcopy(dict(values))


def _trainable_in(dicts: Mapping[str, object]) -> dict[str, Array]:
    """The writeable arrays of floats, by names such as ``parts['state']['w']``."""
    return {
        name + "".join(f"[{key!r}]" for key in path): array
        for name, values in dicts.items()
        for path, array in arrays_in(values).items()
        if array.size
        and array.flags.writeable
        and (array.dtype in FLOATS or array.dtype.kind in "fc")
    }


def _checksums(values: object) -> dict[int, int]:
    by_id: dict[int, int] = {}
    checksum(values, by_id)
    return by_id


def _references(values: object) -> dict[int, int]:
    return {
        id(node): sys.getrefcount(node)
        for node in nodes(values)
        if node is not values and isinstance(node, np.ndarray | Mapping | list | tuple)
    }


def _warn_of_new_arrays(entries: list[str]) -> None:
    names = ", ".join(entries[:_MOST_NAMED])
    if len(entries) > _MOST_NAMED:
        names += f" and {len(entries) - _MOST_NAMED} more"
    warnings.warn(
        f"load() has replaced {names}, but the program still refers to the former array, which "
        "may lack the saved values. If you train it, put it into a flat dict of only arrays, "
        "which is always loaded in place. Otherwise begin that entry with a copy",
        stacklevel=caller_level(),
    )


def _warn_of_reference(name: str, node: object) -> None:
    what = f"a {type(node).__name__} in it"
    if isinstance(node, np.ndarray):
        what = f"one of shape {node.shape}"
    warnings.warn(
        f"load() overwrites the arrays of {name!r} in place, and the program keeps another "
        f"reference to {what}: if you need its earlier values, keep a copy instead, or call "
        "load(in_place=False)",
        stacklevel=caller_level(),
    )
