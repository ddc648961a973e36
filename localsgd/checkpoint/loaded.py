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
from localsgd.checkpoint.in_place import InPlaceLoader, shared
from localsgd.checkpoint.savable import Part
from localsgd.checkpoint.trees import array_pairs, arrays_in, checksum, nodes
from localsgd.checks import caller_level
from localsgd.comm.contract import Array


class _Snapshot(NamedTuple):
    array: ref[Array]
    checksum: int

    @classmethod
    def of(cls, array: Array) -> _Snapshot:
        return cls(ref(array), checksum(array))

    def has_changed(self) -> bool:
        array = self.array()
        return array is not None and checksum(array) != self.checksum


class _Record:
    """A dict as a load has left it.

    Attributes:
        checksums, references: those of its arrays and containers, by id.
        filled: the arrays of a mixed dict that the load has overwritten.
        copies: arrays that it got because another dict was loaded, each with the one that it had.
    """

    def __init__(self, part: Part, earlier_arrays: list[ref[Array]]) -> None:
        self.values = weak_reference(part.values)
        self.thread = threading.current_thread()
        self.is_mixed = part.is_mixed
        self.checksums = _checksums(part.values)
        self.references = _references(part.values)
        self.filled = [
            _Snapshot(array, self.checksums[id(array())])
            for array in earlier_arrays
            if part.is_mixed and id(array()) in self.checksums
        ]
        self.copies: list[tuple[_Snapshot, _Snapshot]] = []

    def is_unchanged(self, node: object) -> bool:
        return self.checksums.get(id(node)) == checksum(node)

    def kept(self) -> list[object]:
        """The loaded objects to which the program has taken a reference since."""
        counts = _references(self.values())
        more = {key for key, count in counts.items() if count > self.references.get(key, count)}
        taken = (node for node in nodes(self.values()) if id(node) in more)
        return [node for node in taken if self.is_unchanged(node)]

    def restore(self, earlier: dict[Any, Any], overwritten: list[object]) -> None:
        """Gives the dict its earlier values back, in new objects."""
        values = self.values()
        pairs = array_pairs(earlier, values)
        loader = InPlaceLoader()
        loader.protect(overwritten, among=values)
        loader.load(values, earlier)
        self.filled = []
        self.copies += [(_Snapshot.of(copy), _Snapshot.of(array)) for copy, array in pairs]


# By the id of the dict.
_RECORDS: dict[int, _Record] = {}


class LoadedDicts:
    """The watch over the dicts of one ``Checkpoints``."""

    def __init__(self, parts: Mapping[str, Part], *, warns: bool) -> None:
        self._parts = parts
        self._warns = warns
        self._earlier_arrays: dict[str, list[ref[Array]]] = {}

    @contextmanager
    def loading(self, names: list[str]) -> Iterator[None]:
        """A block that loads these parts; dicts that were loaded before keep their values."""
        parts = {name: self._parts[name] for name in names if _is_dict(self._parts[name])}
        arrays = {name: [*map(ref, arrays_in(parts[name].values).values())] for name in parts}
        records = {name: record for name in parts if (record := _take_record(parts[name]))}
        kept = {name: records[name].kept() for name in records if parts[name].is_mixed}
        others = list(_endangered(list(parts.values())))
        yield
        for record, earlier, common in others:
            if overwritten := [node for node in common if not record.is_unchanged(node)]:
                record.restore(earlier, overwritten)
        for name, taken in kept.items():
            self._warn_if_overwritten(name, taken, records[name])
        self._earlier_arrays = arrays

    def record(self) -> None:
        """Call it after a load, when only the program refers to what was read."""
        while self._earlier_arrays:
            name, arrays = self._earlier_arrays.popitem()
            part = self._parts[name]
            _RECORDS[id(part.values)] = _Record(part, arrays)

    def before_save(self) -> None:
        """Warns if the training since the load shows that the program meant something else."""
        for name, part in self._parts.items():
            record = _take_record(part)
            if record is None or not self._warns:
                continue
            current = set(map(id, arrays_in(part.values).values()))
            for filled in record.filled:
                array = filled.array()
                if array is not None and id(array) not in current and not filled.has_changed():
                    _warn_of_reference(name, array)
                    break
            if any(
                id(copy.array()) in current and not copy.has_changed() and original.has_changed()
                for copy, original in record.copies
            ):
                warnings.warn(
                    f"{name!r} shared an array with a dict that was loaded later, so it has a copy "
                    "now, which does not follow the training: put the current array into it before "
                    "you save",
                    stacklevel=caller_level(),
                )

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


def _endangered(loading: list[Part]) -> Iterator[tuple[_Record, dict[Any, Any], list[object]]]:
    """Other dicts whose loaded values are in objects of these: record, copy, and those objects."""
    for key, record in _RECORDS.copy().items():
        values = record.values()
        if values is None:
            _RECORDS.pop(key, None)
        # Other threads may be other workers.
        if values is None or record.thread is not threading.current_thread():
            continue
        # Two dicts of only arrays are two views of one model.
        targets = [part.values for part in loading if part.is_mixed or record.is_mixed]
        common = shared(targets, among=values)
        is_nested = any(node is whole for node in common for whole in (values, *targets))
        if common and not is_nested and all(map(record.is_unchanged, common)):
            yield record, deepcopy(dict(values)), common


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
