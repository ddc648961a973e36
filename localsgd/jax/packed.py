"""``Packed``: joins the small arrays of a pytree, since a compiled call pays for each result."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

# Copying so few bytes takes less time than making an array.
_SMALL_BYTES = 32 << 10


class _Place(NamedTuple):
    """Where a leaf is in the joined array of its dtype."""

    dtype: str
    start: int
    stop: int
    shape: tuple[int, ...]


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Packed:
    """A pytree whose small arrays of floats are joined.

    Attributes:
        joined: a vector for each dtype.
        rest: the pytree, with None in the place of those arrays.
        form: its structure with them.
        places: for each of its leaves; None for those in ``rest``.
    """

    joined: dict[str, Any]
    rest: Any
    form: Any = field(metadata={"static": True})
    places: tuple[_Place | None, ...] = field(metadata={"static": True})


def pack(tree: Any) -> Packed:
    """Call it within a compiled function."""
    leaves, form = jax.tree.flatten(tree)
    vectors = defaultdict[str, list[Any]](list)
    sizes = defaultdict[str, int](int)
    places: list[_Place | None] = [None] * len(leaves)
    for position, leaf in enumerate(leaves):
        if _is_joinable(leaf):
            dtype = leaf.dtype.name
            start = sizes[dtype]
            sizes[dtype] += leaf.size
            places[position] = _Place(dtype, start, sizes[dtype], leaf.shape)
            vectors[dtype].append(leaf.ravel())
            leaves[position] = None
    joined = {dtype: jnp.concatenate(parts) for dtype, parts in vectors.items()}
    return Packed(joined, form.unflatten(leaves), form, tuple(places))


def unpack(packed: Packed) -> Any:
    """The pytree that ``pack`` was given; it shares the large arrays with ``packed``."""
    leaves = packed.form.flatten_up_to(packed.rest)
    for position, leaf in _split(packed.joined, packed.places).items():
        leaves[position] = leaf
    return packed.form.unflatten(leaves)


@partial(jax.jit, static_argnames="places")
def _split(joined: dict[str, Any], places: tuple[_Place | None, ...]) -> dict[int, Any]:
    return {
        position: joined[place.dtype][place.start : place.stop].reshape(place.shape)
        for position, place in enumerate(places)
        if place is not None
    }


def _is_joinable(leaf: Any) -> bool:
    """A scalar may be a number that the program has set, whose weak type must stay."""
    if not isinstance(leaf, jax.Array) or not leaf.ndim or any(jax.typeof(leaf).sharding.spec):
        return False
    is_float = jnp.issubdtype(leaf.dtype, jnp.floating)
    return bool(is_float and leaf.size * leaf.dtype.itemsize <= _SMALL_BYTES)
