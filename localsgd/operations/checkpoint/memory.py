"""Finds out which arrays share memory, and to which ones the program has its own reference."""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter

import numpy as np

from localsgd.arrays.layout import byte_range
from localsgd.comm.communicator import Array
from localsgd.operations.checkpoint.trees import checksum, children


class Memory:
    """The memory of some arrays."""

    def __init__(self, arrays: Iterable[Array]) -> None:
        dense = []
        self._strided = set()
        for array in arrays:
            extent = byte_range(array)
            if len(extent) == array.nbytes:
                dense.append(extent)
            else:
                self._strided.add(_strided_view(array))
        self._starts: list[int] = []
        self._stops: list[int] = []
        for extent in sorted(dense, key=attrgetter("start")):
            if self._stops and extent.start <= self._stops[-1]:
                self._stops[-1] = max(self._stops[-1], extent.stop)
            else:
                self._starts.append(extent.start)
                self._stops.append(extent.stop)

    def covers(self, array: Array) -> bool:
        """Whether it has all elements of the array."""
        extent = byte_range(array)
        index = bisect_right(self._starts, extent.start) - 1
        is_within = index >= 0 and extent.stop <= self._stops[index]
        return is_within or not array.size or _strided_view(array) in self._strided


def _strided_view(array: Array) -> object:
    return byte_range(array), frozenset(zip(array.shape, array.strides, strict=True))


def overlapping[Key](arrays: Mapping[Key, Array]) -> list[list[Key]]:
    """The groups of two or more arrays whose ranges of addresses overlap."""
    extents = {key: byte_range(array) for key, array in arrays.items() if array.size}
    groups: list[list[Key]] = []
    stop = 0
    for key in sorted(extents, key=lambda key: extents[key].start):
        if extents[key].start >= stop:
            groups.append([])
        groups[-1].append(key)
        stop = max(stop, extents[key].stop)
    return [group for group in groups if len(group) > 1]


def can_hold(arrays: Sequence[Array], values: Sequence[Array]) -> bool:
    """Whether overlapping arrays can have these values at once; tries it in other memory."""
    extents = [byte_range(array) for array in arrays]
    start = min(extent.start for extent in extents)
    scratch = np.empty(max(extent.stop for extent in extents) - start, np.uint8)
    views: list[Array] = [
        np.ndarray(array.shape, array.dtype, scratch, array.ctypes.data - start, array.strides)
        for array in arrays
    ]
    for view, wanted in zip(views, values, strict=True):
        view[...] = wanted
    return all(
        checksum(view) == checksum(wanted) for view, wanted in zip(views, values, strict=True)
    )


class References:
    """Counts the references to the containers and arrays in some trees, and keeps none itself."""

    def __init__(self, trees: Iterable[object]) -> None:
        objects, self._within = _reachable(trees)
        # This one has only the references that counting makes.
        objects[0] = object()
        counts = {key: sys.getrefcount(objects[key]) for key in objects}
        self._outside = {key for key in counts if counts[key] - counts[0] > self._within[key]}

    def is_held(self, node: object) -> bool:
        """Whether anything outside of the trees refers to this object, or to an array's memory."""
        base = node.base if isinstance(node, np.ndarray) else None
        return id(node) in self._outside or (base is not None and self.is_held(base))

    def is_repeated(self, node: object) -> bool:
        """Whether it has several places in the trees."""
        return self._within[id(node)] > 1


def _reachable(trees: Iterable[object]) -> tuple[dict[int, object], Counter[int]]:
    """The containers, arrays and bases by id, and how many of these refer to each."""
    objects: dict[int, object] = {}
    counts: Counter[int] = Counter()
    pending = list(trees)
    while pending:
        node = pending.pop()
        counts[id(node)] += 1
        if id(node) in objects:
            continue
        objects[id(node)] = node
        if not isinstance(node, np.ndarray):
            entries = children(node).values()
            pending += [
                entry for entry in entries if isinstance(entry, np.ndarray | Mapping | list | tuple)
            ]
        elif node.base is not None:
            pending.append(node.base)
    return objects, counts
