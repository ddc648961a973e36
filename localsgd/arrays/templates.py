"""Describes a tree of arrays, so that the kernels can recognize it in later calls.

A template has a list for each list or tuple, a dict for each dict, and ``(position, shape)`` for
each array, where the position is that in the buffer of a mean.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from localsgd.arrays.layout import Layout
from localsgd.arrays.trees import leaves
from localsgd.comm.communicator import Array

if TYPE_CHECKING:
    from localsgd.comm.native._kernels import Template


def template_of(tree: object, layout: Layout) -> Template:
    """The template of a tree with the arrays of this layout.

    No tree matches it if this one has other containers, or tied arrays.
    """
    entries = leaves(tree)
    places: dict[int, object] = {
        id(entries.get(name)): (position, shape)
        for position, (name, shape) in enumerate(zip(layout.names, layout.shapes, strict=True))
    }
    order = np.arange(len(layout.names), dtype=np.uint64)
    return _described(tree, places), np.ndarray, layout.dtype, "dtype", order


def template_of_flat(flat: Array) -> Template:
    """The template of a single array."""
    return (0, flat.shape), np.ndarray, flat.dtype, "dtype", np.zeros(1, np.uint64)


def _described(node: object, places: dict[int, object]) -> object:
    if isinstance(node, list | tuple):
        return [_described(child, places) for child in node]
    if isinstance(node, dict):
        return {key: _described(child, places) for key, child in node.items()}
    return None if node is None else places.get(id(node), ())
