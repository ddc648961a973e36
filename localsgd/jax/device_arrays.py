"""``DeviceArrays``: keeps the values of an arena as JAX's arrays, and copies them on demand."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from localsgd.arrays import FlatArrays
from localsgd.comm.communicator import Array

# The arrays of a pytree like the parameters, in the arena's order.
type Leaves = Sequence[Any]


class DeviceArrays:
    """The ``Residence`` of parameters or of gradients.

    The buffer gets an array when it is asked for it. If that was to change it, the buffer has the
    valid values until the next ``set``. Views that a program keeps beyond that become read-only,
    since a write to them would be lost.
    """

    def __init__(self, buffer: FlatArrays) -> None:
        """Starts with the buffer's values."""
        self._views = dict(buffer)
        self._flat = buffer.flat
        # These stay writeable.
        self._memory = buffer.layout.views(buffer.flat)
        # A missing array stands for zeros.
        self._on_device: dict[str, Any] = {}
        # The names whose values the buffer lacks, and those that may have changed in it.
        self._stale: set[str] = set()
        self._changed = set(buffer)
        self._version = 0
        buffer.residence = self

    def get(self) -> Leaves:
        """The current values, which never have the buffer's memory."""
        arrays = self._on_device
        if self._changed:
            changed = {name: self._memory[name] for name in self._changed}
            # Waits, since JAX reads the buffer, which the caller may change next.
            arrays.update(jax.block_until_ready(copied(changed)))
        return [
            arrays[name] if name in arrays else jnp.zeros_like(memory)
            for name, memory in self._memory.items()
        ]

    def peek(self) -> Leaves:
        """As ``get``, without copies, for a computation that ends before the buffer can change."""
        if len(self._changed) == len(self._memory):
            return [*self._memory.values()]
        return self.get()

    def set(self, leaves: Leaves | None) -> None:
        """Replaces all values; None sets them to zero."""
        self._on_device = {} if leaves is None else dict(zip(self._views, leaves, strict=True))
        self._version += 1
        if len(self._stale) < len(self._views):
            self._stale.update(self._views)
            self._flat.flags.writeable = False
            while self._changed:
                self._views[self._changed.pop()].flags.writeable = False

    def add(self, leaves: Leaves) -> None:
        """Adds to all values. It may keep the given arrays, so these must never be donated."""
        is_zero = not self._on_device and not self._changed
        self.set(leaves if is_zero else _sums(self.get(), leaves))

    def fetch(self, names: Sequence[str], *, to_change: bool) -> None:
        if self._stale:
            stale = {name: self._on_device.get(name, 0) for name in names if name in self._stale}
            for name, values in jax.device_get(stale).items():
                self._memory[name][...] = values
            self._stale.difference_update(stale)
        if to_change and len(self._changed) < len(self._views):
            self._flat.flags.writeable = True
            for name in names:
                self._views[name].flags.writeable = True
            self._changed.update(names)

    def sampler(self, places: Mapping[str, Array]) -> Callable[[], Array]:
        @jax.jit  # type: ignore[untyped-decorator]
        def rows_of(arrays: Mapping[str, Any]) -> Any:
            return jnp.stack([arrays[name].ravel()[row] for name, row in places.items()])

        # JAX's arrays cannot be written, so the device is asked only once after each ``set``.
        @lru_cache(maxsize=1)
        def on_device(version: int) -> Array:
            return np.asarray(rows_of(self._on_device))

        def sample() -> Array:
            # If anything is stale, ``set`` has given the device all arrays.
            if not self._stale:
                return np.stack([self._memory[name].take(row) for name, row in places.items()])
            rows = on_device(self._version).copy()
            for index, (name, row) in enumerate(places.items()):
                if name in self._changed:
                    rows[index] = self._memory[name].take(row)
            return rows

        return sample


copied = jax.jit(lambda tree: jax.tree.map(jnp.copy, tree))
_sums = jax.jit(lambda first, second: jax.tree.map(jnp.add, first, second))
