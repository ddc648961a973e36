"""Divides a global batch into the workers' shares."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np


def divide(
    total: int, weights: Sequence[float], least: Sequence[int], most: Sequence[int]
) -> list[int]:
    """Shares of ``total`` within the limits, so that the largest share per weight is smallest.

    ``total`` must lie between the sums of the limits.

    >>> divide(8, [3, 1], [1, 1], [8, 8]), divide(8, [3, 1], [1, 1], [5, 8])
    ([6, 2], [5, 3])
    """
    rates, limits = np.array(weights, np.float64), np.array(most)
    shares, low, high = np.array(least), 0.0, (total + 1) / rates.min()
    for _ in range(64):
        middle = (low + high) / 2
        tried = np.floor(np.clip(middle * rates, least, limits)).astype(np.int64)
        if tried.sum() <= total:
            shares, low = tried, middle
        else:
            high = middle
    # Workers with equal weights reach the next sample together.
    for _ in range(total - shares.sum()):
        shares[np.where(shares < limits, (shares + 1) / rates, np.inf).argmin()] += 1
    return [*shares.tolist()]


def scaled_to(total: int, shares: Sequence[int]) -> list[int]:
    """The shares of an epoch's last batches: at least 1, and no larger than usual if possible."""
    excess = total - sum(shares)
    if not excess:
        return [*shares]
    most = [share + (excess > 0) for share in shares]
    return divide(total, shares, [1] * len(shares), most)
