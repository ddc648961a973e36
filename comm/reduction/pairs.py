"""The order in which the values of many hosts are reduced: along the tree of ``meeting/pairs.py``.

Each node is the shifted mean of its two children, in float32 or float64, and only the root is
rounded to the buffer's dtype. Weights are scaled separately for each node and each host, since the
other ranks' weights have not arrived yet. All routes and backends use this order, even if one rank
receives all values.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from ..meeting import node_starts
from ..topology import Topology
from .one_host import scaled_weights


class Pair(NamedTuple):
    """One reduction of two values, whose result replaces the left one.

    Attributes:
        left, right: their positions among the values of the hosts that have a weight.
        depth: the index of the result on the stack of partial results.
    """

    left: int
    right: int
    weights: tuple[float, float]
    depth: int


def pair_weights(weights: Sequence[float], first: int) -> tuple[float, float]:
    """The weights of two children from those of their ranks, of which ``first`` are on the left."""
    if not any(weights):
        return 0.0, 0.0
    scaled = scaled_weights(weights)
    return sum(scaled[:first]), sum(scaled[first:])


def weights_on_host(topology: Topology, weights: Sequence[float]) -> Sequence[float]:
    """The weights in a host's mean, from its ranks' share of the scaled weights of all ranks."""
    return scaled_weights(weights) if topology.is_paired and any(weights) else weights


def pairs_of(topology: Topology, weights: Sequence[float]) -> Sequence[Pair]:
    """All reductions between hosts in order, for the weights of all ranks; none for few hosts."""
    return _pairs_of(topology, tuple(weights)) if topology.is_paired else ()


@lru_cache(maxsize=8)
def _pairs_of(topology: Topology, weights: tuple[float, ...]) -> list[Pair]:
    of_hosts = [[weights[rank] for rank in ranks] for ranks in topology.hosts]
    counted = [host for host, own in enumerate(of_hosts) if any(own)]
    positions = {host: position for position, host in enumerate(counted)}
    pairs = []

    def add_subtree(starts: Sequence[int], depth: int) -> int | None:
        """Returns the position of its result; None if it has no weight."""
        first = starts[0]
        stop = starts[-1]
        if stop - first == 1:
            return positions.get(first)
        if len(starts) == 2:
            starts = range(first, stop + 1)
        middle = len(starts) // 2
        left = add_subtree(starts[: middle + 1], depth)
        right = add_subtree(starts[middle:], depth + (left is not None))
        if left is None or right is None:
            return right if left is None else left
        below = [weight for own in of_hosts[first:stop] for weight in own]
        on_the_left = sum(map(len, of_hosts[first : starts[middle]]))
        pairs.append(Pair(left, right, pair_weights(below, on_the_left), depth))
        return left

    add_subtree(node_starts(len(of_hosts)), 0)
    return pairs
