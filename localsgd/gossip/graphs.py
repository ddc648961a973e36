"""Graphs for gossip: which workers mix in a round, and with which weights.

Row i of a graph's matrix has the weights with which worker i uses the values of all workers,
including its own. If all rows and columns sum to 1 (doubly stochastic), mixing keeps the mean; if
only the columns do, it keeps the sum.

Sources: Lian et al., D-PSGD (arXiv 1705.09056): ring; Koloskova et al., CHOCO-SGD (arXiv
1902.00340): torus; Assran et al., Stochastic Gradient Push (arXiv 1811.10792): exponential graphs;
Kolehmainen et al., NoLoCo (arXiv 2506.10911): random pairs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from localsgd.checks import checked_count

Matrix = NDArray[np.float64]
# For sums that should be 1, since weights may be rounded decimal fractions.
_TOLERANCE = 1e-9


class Graph(ABC):
    """Mixing weights for a number of workers and a round; its ``repr`` is compared between ranks.

    Attributes:
        period: the number of rounds after which the weights repeat; 1 if they never change, 0 if
            they are different in every round.
    """

    period: int = 1

    @abstractmethod
    def matrix(self, size: int, round: int = 0) -> Matrix:
        """The weights in this round, shape ``(size, size)``; rounds count from 0.

        Raises:
            ValueError: if there are none for this number of workers.
        """


@dataclass(frozen=True)
class _Regular(Graph):
    """Every worker mixes itself and some others, all with the same weight.

    Attributes:
        words: the call that makes it.
        sources: ``sources(rank, size, round)`` returns the other workers; it may contain one more
            than once, or the worker itself.
    """

    words: str
    sources: Callable[[int, int, int], Sequence[int]]
    period: int = 1

    def matrix(self, size: int, round: int = 0) -> Matrix:
        found = np.zeros((size, size))
        for rank in range(size):
            members = {rank, *self.sources(rank, size, round)}
            found[rank, list(members)] = 1 / len(members)
        return found

    def __repr__(self) -> str:
        return f"gossip.{self.words}"


class Given(Graph):
    def __init__(self, weights: ArrayLike) -> None:
        self._weights = np.array(weights, np.float64)
        if self._weights.ndim != 2 or len(set(self._weights.shape)) != 1:
            raise ValueError(f"a mixing matrix must be square, got shape {self._weights.shape}")

    def matrix(self, size: int, round: int = 0) -> Matrix:
        if size != len(self._weights):
            raise ValueError(
                f"a mixing matrix must have a row for each of {size} workers, got "
                f"{len(self._weights)}"
            )
        return self._weights.copy()

    def __repr__(self) -> str:
        return f"gossip.matrix({self._weights.tolist()})"


def ring() -> Graph:
    """Every worker and its two neighbors, a third each; two workers form a pair."""
    return _Regular("ring()", lambda rank, size, _: ((rank - 1) % size, (rank + 1) % size))


def torus(rows: int | None = None) -> Graph:
    """Every worker and its four neighbors on a grid whose edges are connected, a fifth each.

    Args:
        rows: the rows of the grid, which must divide the number of workers. None: its largest
            divisor that is at most its square root.
    """
    given = None if rows is None else checked_count("rows", rows, at_least=1)

    def sources(rank: int, size: int, round: int) -> Sequence[int]:
        rows = given or max(n for n in range(1, size + 1) if n * n <= size and size % n == 0)
        if size % rows:
            raise ValueError(f"rows must divide the {size} workers, got {rows}")
        columns = size // rows
        row, column = divmod(rank, columns)
        beside = [row * columns + (column + step) % columns for step in (-1, 1)]
        return [*beside, *((row + step) % rows * columns + column for step in (-1, 1))]

    return _Regular(f"torus({'' if given is None else given})", sources)


def exponential() -> Graph:
    """Each worker averages with those 1, 2, 4, … ranks before it, with equal weights."""
    return _Regular(
        "exponential()",
        lambda rank, size, _: [(rank - 2**power) % size for power in range(_doublings(size))],
    )


def one_peer_exponential() -> Graph:
    """Each worker averages with one other: 1 rank before it, in the next round 2, then 4, ….

    With 2^k workers, all have the mean after k rounds.
    """
    return _Regular(
        "one_peer_exponential()",
        lambda rank, size, round: [(rank - 2 ** (round % max(_doublings(size), 1))) % size],
        period=0,
    )


def random_pairs(seed: int = 0) -> Graph:
    """Pairs of workers, different in every round; with an odd number, one worker has no partner.

    Args:
        seed: for the random choice, which is the same on all ranks; at least 0.
    """
    seed = checked_count("seed", seed, at_least=0)

    def sources(rank: int, size: int, round: int) -> Sequence[int]:
        # Use raw words: numpy promises the same ones in all versions.
        words = np.random.Philox(key=[seed, round]).random_raw(size)
        order = np.argsort(words, kind="stable").tolist()
        place = order.index(rank) ^ 1
        return [order[place]] if place < size else []

    return _Regular(f"random_pairs(seed={seed})", sources, period=0)


def matrix(weights: ArrayLike) -> Graph:
    """Your own weights, shape ``(workers, workers)``; row i has those that worker i uses."""
    return Given(weights)


def check_stochastic(weights: Matrix, *, rows: bool) -> None:
    """Raises unless all weights are at least 0 and columns sum to 1, and rows if required.

    Raises:
        ValueError: naming the first row or column.
    """
    if not np.isfinite(weights).all() or weights.min() < 0:
        raise ValueError(f"mixing weights must be finite and at least 0, got {weights.min()}")
    sums: list[tuple[str, Any]] = [("column", weights.sum(axis=0))]
    if rows:
        sums.insert(0, ("row", weights.sum(axis=1)))
    for name, totals in sums:
        for index in np.flatnonzero(np.abs(totals - 1) > _TOLERANCE):
            raise ValueError(
                f"every {name} of mixing weights must sum to 1 (within {_TOLERANCE:g}), got "
                f"{totals[index]} in {name} {index}"
            )


def spectral_gap(graph: Graph, size: int, round: int = 0) -> float:
    """How fast workers approach each other: 1 minus the second largest magnitude of an eigenvalue.

    In the long run, a round multiplies their distance from the mean by 1 minus the gap. With a gap
    of 1, all workers have the mean after one round. For graphs that change, it says little about
    one round.
    """
    magnitudes = np.sort(np.abs(np.linalg.eigvals(graph.matrix(int(size), int(round)))))
    return 1.0 if size == 1 else float(1 - magnitudes[-2])


def _doublings(size: int) -> int:
    """How many of 1, 2, 4, … are less than the number of workers."""
    return (size - 1).bit_length()
