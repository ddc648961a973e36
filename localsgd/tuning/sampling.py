"""The operations with which ``WriteWatch`` compares samples of the weights.

A sample has shape ``(parameters, SAMPLES)`` and float32. It is an array of numpy, or a tensor that
stays on the parameters' device.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import ModuleType
from typing import Any, Protocol

import numpy as np

from localsgd.comm.communicator import Array

# An array of numpy or a tensor of torch.
type Values = Any


class Operations(Protocol):
    """What numpy and torch spell differently, or what a GPU must do in one launch."""

    @property
    def xp(self) -> ModuleType:
        """numpy or torch, for the functions that both have."""

    def from_host(self, array: Array) -> Values: ...

    def to_host(self, arrays: Sequence[Values]) -> list[Array]:
        """Waits for the device."""

    def is_readable(self, array: Values) -> bool:
        """Whether the host can read it without waiting for a device."""

    def norms(self, array: Values) -> Values:
        """The Euclidean norms along the last axis."""

    def counts(self, array: Values) -> Values:
        """The numbers of values along the last axis that are not 0."""

    def scaled(self, arrays: Sequence[Values], factors: Sequence[float]) -> Sequence[Values]:
        """Each array times its factor."""

    def add(self, array: Values, other: Values, factor: float) -> Values:
        """``array + factor * other``."""

    def filled(self, array: Values, mask: Values, value: int) -> Values:
        """A copy with this value where the mask is true."""

    def median(self, vector: Values) -> Values:
        """Of two middle values, the lower one."""


class NumpyOperations:
    """The ``Operations`` for arrays of numpy."""

    @property
    def xp(self) -> ModuleType:
        return np

    def from_host(self, array: Array) -> Array:
        return array

    def to_host(self, arrays: Sequence[Array]) -> list[Array]:
        return list(arrays)

    def is_readable(self, array: Array) -> bool:
        return True

    def norms(self, array: Array) -> Values:
        return np.linalg.norm(array, axis=-1)

    def counts(self, array: Array) -> Values:
        return np.count_nonzero(array, axis=-1)

    def scaled(self, arrays: Sequence[Array], factors: Sequence[float]) -> list[Array]:
        return [array * factor for array, factor in zip(arrays, factors, strict=True)]

    def add(self, array: Array, other: Array, factor: float) -> Array:
        total: Array = array + factor * other
        return total

    def filled(self, array: Array, mask: Array, value: int) -> Array:
        return np.where(mask, value, array)

    def median(self, vector: Array) -> Values:
        return np.sort(vector)[(len(vector) - 1) // 2]
