"""Finds and names the arrays in a program's nested lists, tuples and dicts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, ValuesView
from typing import Any, TypeAlias

import numpy as np

from localsgd.arrays.layout import byte_range, check_array, check_distinct
from localsgd.comm.contract import Array

ArrayTree: TypeAlias = "Array | Iterable[Any] | Mapping[Any, Any]"


def leaves(tree: object) -> dict[str, Any]:
    """The entries by their paths, such as ``"layers.0.w"``, except None; a lone array is "0"."""
    by_name: dict[str, Any] = {}
    _add_leaves(by_name, tree, ())
    return by_name


def _add_leaves(by_name: dict[str, Any], node: object, path: tuple[str, ...]) -> None:
    # As a closure, this function would form a reference cycle that keeps the arrays alive.
    if (children := _children(node)) is not None:
        for key, child in children:
            # ``str`` would rename the members of an enum of strings.
            _add_leaves(by_name, child, (*path, key if isinstance(key, str) else str(key)))
    elif node is not None or not path:
        name = path[0] if len(path) == 1 else ".".join(path) or "0"
        if name in by_name:
            raise ValueError(f"parameters must have distinct names, got {name!r} twice")
        by_name[name] = node


def mapped(function: Callable[[Any], Any], tree: Any) -> Any:
    """A tree of the same structure, with ``function`` applied to each entry."""
    if (children := _children(tree)) is None:
        return function(tree)
    results = {key: mapped(function, child) for key, child in children}
    if isinstance(tree, Mapping):
        return results
    if isinstance(tree, tuple):
        return getattr(tree, "_make", tuple)(results.values())
    return list(results.values())


def _children(node: object) -> Iterable[tuple[object, object]] | None:
    if isinstance(node, np.ndarray | str | bytes):
        return None
    if isinstance(node, list) and node and all(isinstance(entry, float | int) for entry in node):
        # One parameter of the wrong type, which errors should name as a whole.
        return None
    if isinstance(node, Mapping):
        return node.items()
    return enumerate(node) if isinstance(node, Sequence | Iterator | ValuesView) else None


def arrays_to_average(tree: object, *, keeps_order: bool = False) -> dict[str, Array]:
    """The arrays of a tree by name; of tied arrays, only one that has all their elements.

    Args:
        keeps_order: whether they have the tree's order. Otherwise they are sorted by name, so that
            the dicts of different ranks may have different orders.

    Raises:
        TypeError, ValueError: naming the first entry that cannot be averaged in place.
    """
    entries = leaves(tree)
    if not entries:
        raise ValueError("params must hold at least one parameter, got none")
    for name, entry in entries.items():
        check_array(name, entry)
        _check_writeable(name, entry)
    names = list(entries) if keeps_order else sorted(entries)
    arrays = {name: np.asarray(entries[name]) for name in names}
    owners = {id(array) for array in arrays.values() if array.flags.owndata}
    if len(owners) < len(arrays):
        for name in _tied(arrays):
            del arrays[name]
        check_distinct(arrays.items())
    return arrays


def check_arrays(params: Mapping[str, Array]) -> None:
    """Raises unless these are writeable float arrays that do not overlap."""
    for name, array in params.items():
        check_array(name, array)
    check_distinct(params.items())
    arrays_to_average(params)


def by_dtype(arrays: Mapping[str, Array]) -> list[dict[str, Array]]:
    """The arrays of each dtype, in the order in which the dtypes first occur."""
    groups: dict[object, dict[str, Array]] = {}
    for name, array in arrays.items():
        groups.setdefault(array.dtype, {})[name] = array
    return list(groups.values())


def _check_writeable(name: str, array: Array) -> None:
    if not array.flags.writeable:
        raise ValueError(
            f"parameter {name!r} must be writeable, got a read-only array: train a copy of it, or "
            "leave it out if it is frozen"
        )
    if not array.flags.forc and any(stride == 0 for stride, _ in _axes(array)):
        raise ValueError(f"parameter {name!r} must not overlap itself, got a stride of 0")


def _tied(arrays: Mapping[str, Array]) -> list[str]:
    """The names of arrays whose elements are all in another one, as those of ``w.T`` are."""
    ranges = {name: byte_range(array) for name, array in arrays.items() if array.size}
    tied: list[str] = []
    views = set()
    # For each dtype, the address up to which earlier arrays without gaps reach.
    covered: dict[object, int] = {}
    for name in sorted(ranges, key=lambda name: (ranges[name].start, -arrays[name].size)):
        array = arrays[name]
        extent = ranges[name]
        view = array.dtype, extent, _axes(array)
        if view in views or extent.stop <= covered.get(array.dtype, 0):
            tied.append(name)
        elif len(extent) == array.nbytes:
            covered[array.dtype] = extent.stop
        views.add(view)
    return tied


def _axes(array: Array) -> frozenset[tuple[int, int]]:
    """The stride and length of each axis with several elements."""
    axes = zip(array.strides, array.shape, strict=True)
    return frozenset((abs(stride), length) for stride, length in axes if length > 1)
