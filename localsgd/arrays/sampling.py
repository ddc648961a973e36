"""Samples of the weights: the same few values of each parameter, in float32."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import cache

import numpy as np

from localsgd.arrays.arena import Arena
from localsgd.comm.communicator import Array

SAMPLES = 64
# SAM adds a perturbation of up to this size and subtracts it again, which leaves a few roundings.
_PERTURBATION = 0.05
_ROUNDINGS = 8


@cache
def stride_in(size: int) -> int:
    """The distance between the sampled values of a parameter, which reaches different rows."""
    strides = range(size // SAMPLES, 1, -1)
    return next((stride for stride in strides if math.gcd(stride, size) == 1), 1)


@cache
def places_in(size: int) -> Array:
    """The positions of the sampled values; those of a small parameter appear several times."""
    return np.arange(SAMPLES) % size * stride_in(size)


@cache
def rows_in(sizes: tuple[int, ...]) -> Array:
    """The indices that turn the joined samples of such parameters into ``SAMPLES`` for each."""
    counts = np.minimum(sizes, SAMPLES)[:, None]
    rows: Array = counts.cumsum()[:, None] - counts + np.arange(SAMPLES) % counts
    return rows.reshape(-1)


@np.errstate(all="ignore")
def differ_beyond_rounding(before: Array, now: Array, epsilon: float) -> bool:
    """Compares two samples of a parameter whose dtype has this precision."""
    if before.shape != now.shape:
        return True
    precision = max(epsilon, float(np.finfo(np.float32).eps))
    rounding = _ROUNDINGS * precision * np.maximum(np.abs(before), _PERTURBATION)
    return bool((np.abs(now - before) > rounding).any())


class ArenaSampler:
    """Reads the same places of parameters that are not empty.

    Attributes:
        names, sizes, dtypes: those of these parameters.
    """

    def __init__(
        self, arenas: Sequence[Arena], choose: Callable[[int], Iterable[int]] = range
    ) -> None:
        """``choose`` gets the number of such parameters, and returns the positions to sample."""
        parts = [(arena, *entry) for arena in arenas for entry in arena.layout.parts.items()]
        parts = [(arena, name, part) for arena, name, part in parts if part.stop > part.start]
        parts = [parts[position] for position in choose(len(parts))]
        self.names = [name for _, name, _ in parts]
        self.sizes = [part.stop - part.start for _, _, part in parts]
        self.dtypes = [arena.dtype for arena, _, _ in parts]
        self._samplers: list[Callable[[], Array]] = []
        for arena in arenas:
            own = [(name, part) for owner, name, part in parts if owner is arena]
            if rows := {name: places_in(part.stop - part.start) for name, part in own}:
                self._samplers.append(arena.sampler(rows))

    def __deepcopy__(self, memo: object) -> ArenaSampler:
        """A copy of an averager still averages the same arenas."""
        return self

    def read(self) -> Array:
        """A sample of shape ``(parameters, SAMPLES)``."""
        rows = [sample() for sample in self._samplers]
        return np.concatenate(rows, dtype=np.float32, casting="unsafe")
