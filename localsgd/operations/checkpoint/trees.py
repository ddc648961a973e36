"""Walks and compares the nested dicts, lists and tuples of a state."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from xxhash import xxh3_64

from localsgd.arrays.trees import too_deep
from localsgd.checks import MOST_LEVELS
from localsgd.comm.communicator import Array
from localsgd.store.tree import TensorValues

# The keys and indices that lead to an entry.
type KeyPath = tuple[Any, ...]

# Checksums copy so many values at a time.
_BLOCK = 1 << 14
# Asking whether these are a ``Mapping`` would take most of a walk's time.
_LEAVES = frozenset({np.ndarray, TensorValues, int, float, bool, str, type(None)})


def children(node: object) -> dict[Any, Any]:
    """The entries of a container by key or index; anything else has none."""
    if type(node) in _LEAVES:
        return {}
    if isinstance(node, Mapping):
        return dict(node)
    return dict(enumerate(node)) if isinstance(node, list | tuple) else {}


def nodes(tree: object) -> Iterator[object]:
    """The tree, and all containers and values in it."""
    yield tree
    for child in children(tree).values():
        if type(child) in _LEAVES:
            yield child
        else:
            yield from nodes(child)


def arrays_in(tree: object, path: KeyPath = ()) -> dict[KeyPath, Array]:
    """The arrays by the keys and indices that lead to them."""
    if isinstance(tree, np.ndarray):
        return {path: tree}
    if len(path) > MOST_LEVELS:
        raise too_deep(path)
    arrays: dict[KeyPath, Array] = {}
    for key, child in children(tree).items():
        if isinstance(child, np.ndarray):
            arrays[*path, key] = child
        elif type(child) not in _LEAVES:
            arrays.update(arrays_in(child, (*path, key)))
    return arrays


def name_entry(path: KeyPath) -> str:
    """An entry of the parts as the program would write it."""
    return "parts" + "".join(f"[{key!r}]" for key in path)


def memory_of(array: Array) -> Array:
    """The array of which this one is a view, or else itself."""
    while isinstance(array.base, np.ndarray):
        array = array.base
    return array


def checksum(tree: object) -> int:
    """A hash of the values, which is valid in this process."""
    if isinstance(tree, np.ndarray):
        # Files have no byte order.
        dtype = tree.dtype.newbyteorder("=")
        array = np.asarray(tree)
        digest = xxh3_64()
        if array.flags.c_contiguous and array.dtype == dtype and not dtype.hasobject:
            digest.update(array.reshape(-1).view(np.uint8).data)
            return digest.intdigest()
        for start in range(0, array.size, _BLOCK):
            digest.update(np.asarray(array.flat[start : start + _BLOCK], dtype).tobytes())
        return digest.intdigest()
    if isinstance(tree, Mapping | list | tuple):
        return hash(tuple((key, checksum(child)) for key, child in children(tree).items()))
    return hash(repr(tree))
