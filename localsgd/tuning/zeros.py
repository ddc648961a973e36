"""Compares the places in which workers have zeros in a matrix."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from localsgd.checks import digest_of
from localsgd.comm.communicator import Array, Communicator

# A trained value may be 0 by chance, so the counts of other values may differ by this share.
_TOLERANCE = 0.02


def are_alike(patterns: Sequence[tuple[str, list[int]]]) -> bool:
    """Gets each worker's digest of the sampled zeros, and its counts of other values by piece."""
    digests, counts = zip(*patterns, strict=True)
    allowed = _TOLERANCE * sum(counts[0])
    return len({*digests}) == 1 and bool(np.ptp(counts, axis=0).sum() <= allowed)


def common_zeros(is_zero: Array, workers: Communicator) -> Array:
    """True where it is on all workers. Collective; if they differ, it sends a bit per value."""
    bits = np.packbits(is_zero)
    if len({*workers.collect(digest_of(bits), label="pruned weights")}) == 1:
        return is_zero
    common = np.bitwise_and.reduce(workers.gather(bits))
    return np.unpackbits(common, count=is_zero.size).view(bool).reshape(is_zero.shape)
