"""``LowRankAverager``: sends changes of matrices as two thin matrices, as PowerSGD does.

Source: Vogels et al., PowerSGD (arXiv 1905.13727), Algorithm 1. As in the authors' code, the
residual is the difference from the averaged result.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from localsgd.arrays import FlatArrays
from localsgd.averagers.merging import MovesAverager, room_of
from localsgd.checks import agreed_among, checked_count
from localsgd.comm.communicator import Array, Communicator
from localsgd.comm.dtypes import work_dtype
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.guard import RAISING, Guard
from localsgd.core.options.merges import Merged
from localsgd.core.schedules import Schedule
from localsgd.outer import OuterOptimizer, blocks
from localsgd.store import Keep, weakly


class LowRankAverager(MovesAverager):
    """Averages an approximation of low rank for every matrix M = residual + anchor - params:

        P = mean(M Q)        P = its columns, orthonormal        Q = mean(Mᵀ P)
        residual = M - P Qᵀ        params = anchor = anchor - P Qᵀ

    Q is that of the last round. Arrays with more than two dimensions are reshaped to matrices,
    whose rows are the first dimension. Arrays with one dimension, and matrices that would not
    become smaller, are sent unchanged. If the mean of M has at most this rank, the round is exact.

    Attributes:
        rank: of the approximation.
    """

    def __init__(
        self,
        schedule: Schedule,
        rank: int,
        comm: CommLike | None = None,
        *,
        seed: int = 0,
        outer: OuterOptimizer | None = None,
        guard: Guard | None = RAISING,
    ) -> None:
        """Collective, with errors as in ``ModelAverager``; everything must be equal on all ranks.

        Args:
            schedule, comm: as in ``ModelAverager``.
            rank: of the approximation, at least 1; 1 to 4 in the paper.
            seed: for the first Q.
            outer: an outer optimizer without momentum, which gets P Qᵀ as its delta; None
                subtracts it from the anchor.
            guard: as in ``ModelAverager``; it checks before a round.
        """
        comm = self._workers_of(comm)
        self.rank, self._seed = agreed_among(
            comm,
            "ranks of matrices",
            lambda: (
                checked_count("rank", rank, at_least=1),
                checked_count("seed", seed, at_least=0),
            ),
            lambda made: [repr(made)],
        )
        super().__init__(schedule, comm, "low rank", outer=outer, guard=guard)

    def check_outer(self, outer: OuterOptimizer) -> None:
        # Workers repeat what waits in the residual, and momentum amplifies that when it is sent.
        if outer.has_momentum:
            raise ValueError(
                f"low-rank rounds can diverge with outer momentum, got {outer!r}: use LocalSGD "
                "with this merge, an outer optimizer without momentum, or DiLoCo with compress="
            )

    def keeps(self) -> dict[str, Keep]:
        return {"residual": Keep(copied=False), "right": Keep(weakly(self._first_right))}

    def _first_right(self, arena: FlatArrays) -> Array:
        """The first Q of every matrix, one after the other."""
        random = np.random.Generator(np.random.Philox([self._seed, arena.flat.size]))
        width = sum(matrix.shape[1] for matrix in self._matrices(arena, arena.flat))
        # Integers without 0, since all versions of numpy draw the same ones.
        right = 1.0 + random.integers(0, 1 << 16, self.rank * width) / (1 << 15)
        right[random.integers(0, 2, right.size) == 1] *= -1
        return right.astype(work_dtype(arena.dtype))

    def merge(
        self,
        index: int,
        arena: FlatArrays,
        kept: Mapping[str, Array],
        group: Communicator,
        weight: float | None,
        label: str,
    ) -> Merged:
        # The residual counts in full, whatever the worker's weight is now.
        share = self._share(group, weight)
        wanted = kept["residual"] / share if share else np.zeros_like(kept["residual"])
        for part in blocks(wanted.size):
            wanted[part] += kept["anchor"][part] - arena.flat[part]
        right = kept["right"].copy()
        sides = list(self._sides(arena, wanted, right))
        left = np.concatenate(
            [*((m @ q).reshape(-1) for m, q in sides), *self._plain(arena, wanted)]
        )
        group.allreduce(left, "mean", weight=weight, label=label)
        lefts, place = [], 0
        for matrix, _ in sides:
            size = matrix.shape[0] * self.rank
            lefts.append(left[place : place + size].reshape(-1, self.rank))
            if group.rank == 0:
                _make_orthonormal(lefts[-1])
            place += size
        # Sums depend on a machine's vector instructions, but all ranks need the same bits.
        if sides:
            group.broadcast(left[:place], 0)
        for (matrix, q), p in zip(sides, lefts, strict=True):
            q[...] = matrix.T @ p
        if sides:
            group.allreduce(right, "mean", weight=weight, label=f"right sides, {label}")

        def combine() -> Array:
            merged = room_of(arena, wanted)
            self._multiply(arena, merged, lefts, right)
            start = place
            for values in self._plain(arena, merged):
                values[...] = left[start : start + values.size]
                start += values.size
            # A worker that contributes nothing has no part in the result.
            if weight != 0:
                np.subtract(wanted, merged, out=kept["residual"])
                kept["residual"] *= wanted.dtype.type(share)
                # Arrays that are sent unchanged have no residual.
                for plain in self._plain(arena, kept["residual"]):
                    plain[...] = 0
            return merged

        return combine, {"right": right}

    def _multiply(
        self, arena: FlatArrays, merged: Array, lefts: Sequence[Array], right: Array
    ) -> None:
        """Sets every matrix of a buffer to P Qᵀ."""
        for (matrix, q), p in zip(self._sides(arena, merged, right), lefts, strict=True):
            matrix[...] = 0
            for column in range(self.rank):
                matrix += p[:, column, None] * q[:, column]

    def _share(self, group: Communicator, weight: float | None) -> float:
        """This worker's weight, 1 on average. Collective if weights differ."""
        if weight is None:
            return 1.0
        total = sum(float(entry or 0) for entry in group.collect(weight))
        return weight * group.size / total if total else 0.0

    def _goes_thin(self, view: Array) -> bool:
        """Whether two thin matrices have fewer numbers than this array."""
        if view.ndim < 2 or not view.size:
            return False
        rows = view.shape[0]
        return bool(self.rank * (rows + view.size // rows) < view.size)

    def _matrices(self, arena: FlatArrays, flat: Array) -> list[Array]:
        """The arrays of a buffer that are sent as thin matrices."""
        views = arena.layout.views(flat).values()
        return [view.reshape(view.shape[0], -1) for view in views if self._goes_thin(view)]

    def _sides(self, arena: FlatArrays, flat: Array, right: Array) -> Iterator[tuple[Array, Array]]:
        """Every matrix of a buffer with its Q."""
        place = 0
        for matrix in self._matrices(arena, flat):
            size = matrix.shape[1] * self.rank
            yield matrix, right[place : place + size].reshape(-1, self.rank)
            place += size

    def _plain(self, arena: FlatArrays, flat: Array) -> list[Array]:
        """The arrays of a buffer that are sent unchanged."""
        views = arena.layout.views(flat).values()
        return [view.reshape(-1) for view in views if not self._goes_thin(view)]


def _make_orthonormal(matrix: Array) -> None:
    """Makes the columns orthonormal in place (Gram-Schmidt); dependent columns become 0."""
    for index in range(matrix.shape[1]):
        column = matrix[:, index].astype(np.float64)
        before = np.linalg.norm(column)
        for other in matrix[:, :index].T.astype(np.float64):
            column -= (other @ column) * other
        length = np.linalg.norm(column)
        depends = length <= 1e-6 * before
        matrix[:, index] = 0 if depends else column / length
