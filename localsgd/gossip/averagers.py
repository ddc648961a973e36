"""Averagers that mix with neighbors instead of with all workers.

Sources: Lian et al., Can decentralized algorithms outperform centralized algorithms? D-PSGD (arXiv
1705.09056); Assran et al., Stochastic Gradient Push (arXiv 1811.10792), Algorithm 1; Kolehmainen et
al., NoLoCo (arXiv 2506.10911), with its code's numbers; Koloskova, Stich and Jaggi, CHOCO-SGD:
Decentralized stochastic optimization and gossip algorithms with compressed communication (arXiv
1902.00340), in the order of the authors' code.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Any, TypeVar

import numpy as np

from localsgd.arrays import Arena, Arenas, FlatArrays, as_arenas
from localsgd.averagers import checked_codec, require_carried
from localsgd.checks import agreed_among, checked_number
from localsgd.comm import NON_MEMBER
from localsgd.comm.changes import Change
from localsgd.comm.codecs import Codec, keyed_at
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import all_finite, work_dtype
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager
from localsgd.core.mean import Mean
from localsgd.core.options.adaptive_schedules import DecidingSchedule
from localsgd.core.rounds import Due
from localsgd.core.schedules import Schedule
from localsgd.core.supports import Supports
from localsgd.gossip.graphs import Graph, check_stochastic, random_pairs
from localsgd.gossip.neighbours import Neighbours, weighted_mean, weighted_sum
from localsgd.store import Keep, Value, count, weakly


class Gossip(ModelAverager):
    """In a round, each worker mixes only with its neighbors, so workers differ afterwards.

    If a worker has NaN or infinity, it and its neighbors raise an error, and their parameters do
    not change. ``flush``, ``mean_of`` and synchronous steps at the start include all workers and
    are exact. Weights are those of the graph, not numbers of samples. Rounds of gossip average
    nothing but the parameters.

    Attributes:
        graph: the mixing weights.
        mixed: the number of gossip rounds so far.
    """

    # Whether the rows of the matrix must sum to 1, too.
    _doubly = True
    supports = Supports(
        update_of=False,
        companions=False,
        samples=False,
        uneven=False,
        leaving_out=False,
        verify=False,
    )

    def __init__(self, schedule: Schedule, graph: Graph, comm: CommLike | None = None) -> None:
        """Collective: schedule and graph must be equal on all ranks.

        Args:
            schedule, comm: as in ``ModelAverager``.
            graph: of ``localsgd.gossip``.

        Raises:
            TypeError: for something that is not a graph, and for adaptive schedules.
            ValueError: if the graph has no weights for this number of workers, or its rows or
                columns do not sum to 1; for ``PushSumAverager``, only columns must.
            MismatchError: on every rank, if they differ.
        """
        comm = self._workers_of(comm)

        def prepare() -> Graph:
            if not isinstance(graph, Graph):
                raise TypeError(f"graph must be one of localsgd.gossip, got {graph!r}")
            if isinstance(schedule, DecidingSchedule):
                raise TypeError(f"gossip must have a schedule of fixed steps, got {schedule!r}")
            if comm is not NON_MEMBER:
                check_stochastic(graph.matrix(comm.size), rows=self._doubly)
            return graph

        self.graph = agreed_among(comm, "graphs", prepare, lambda made: [repr(made)])
        super().__init__(schedule, comm)
        self.mixed = 0
        self.engine.state.declare("mixed", Value(self, "mixed", count))

    def _make_rule(self) -> WithNeighbors[Any]:
        return WithNeighbors(self)

    def words(self) -> list[str]:
        return [*super().words(), f"graph {self.graph!r}"]

    @abstractmethod
    def _mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        """Mixes arena number ``index`` with those of the neighbors."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.schedule!r}, {self.graph!r})"


G = TypeVar("G", bound=Gossip)


class WithNeighbors(Mean[G]):
    """The rounds of gossip."""

    def follow_group(self, change: Change) -> None:
        """Uses the graph for the current workers, who keep their parameters. Collective.

        A new worker counts like the one whose state it has.

        Raises:
            ValueError: on every rank, if the graph has no weights for this number of workers.
        """
        averager = self.averager
        size = averager.comm.size
        try:
            check_stochastic(averager.graph.matrix(size), rows=averager._doubly)
        except ValueError as error:
            raise ValueError(
                f"gossip must have a graph for the remaining {size} of {change.before.size} "
                f"workers, got {averager.graph!r}: {error}"
            ) from error

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        if due.takes_the_mean:
            return super().combine(arenas, due, weight)
        averager = self.averager
        averager.check_companions(due.along)
        if weight is not None:
            averager.supports.require("samples", "gossip")
        group = due.group
        neighbours = Neighbours(group, averager.graph.matrix(group.size, averager.mixed))
        layouts = [(arena.names, arena.flat.size, arena.dtype.name) for arena in arenas]
        words = f"{averager!r} of {layouts} in round {averager.mixed}"
        finite = all(group.within(all(all_finite(arena.flat) for arena in arenas)))
        error = neighbours.compare(words, due.step, finite=finite)
        if error is not None:
            self._serve(arenas, neighbours)
            raise error
        for index, arena in enumerate(arenas):
            averager._mix(index, arena, neighbours)
        averager.mixed += 1
        return None

    def _serve(self, arenas: Sequence[Arena], neighbours: Neighbours) -> None:
        """Sends waiting neighbors the values that they need, and changes nothing."""
        averager = self.averager
        state, values = averager.state_dict(), [arena.flat.copy() for arena in arenas]
        try:
            for index, arena in enumerate(arenas):
                averager._mix(index, arena, neighbours)
        finally:
            for arena, before in zip(arenas, values, strict=True):
                arena.flat[...] = before
            averager.load_state_dict(state)


class GossipAverager(Gossip):
    """Sets every worker to the weighted mean of itself and its neighbors (D-PSGD).

        x_i = Σ_j w_ij x_j

    The mean of all workers does not change, except for rounding. If all weights of the graph are
    1/n, the result is the mean of all workers; on one host, it has the same bits.
    """

    def _mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        for place, (parts,) in neighbours.windows(arena.flat):
            arena.flat[place] = weighted_mean(parts, neighbours.weights)


class PushSumAverager(Gossip):
    """Every worker has a numerator x and a weight w; its parameters are z = x / w.

        x_i = Σ_j p_ij x_j        w_i = Σ_j p_ij w_j        z_i = x_i / w_i

    Local steps change the parameters; their changes since the last round are added to x before the
    next one. The sums of x and of w do not change, except for rounding, so all z approach the mean.
    ``flush`` and ``mean_of`` divide the sum of x by that of w, which is the number of workers. If
    workers are lost, their numerators and weights are lost, too.

    Attributes:
        weight: this worker's w; 1 at first.
    """

    _doubly = False

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Collective; arguments and errors as in ``Gossip``."""
        super().__init__(*args, **kwargs)
        self.weight = self._next = 1.0
        # All workers continue from the mean with weight 1.
        weight = Value(self, "weight", partial(checked_number, above=0), resized=lambda _: 1.0)
        self.engine.state.declare("weight", weight)
        self.engine.state.declare("numerators", self.engine.arrays.keep(self._keeps))

    def _make_rule(self) -> PushSum:
        return PushSum(self)

    def _keeps(self) -> dict[str, Keep]:
        return {"numerator": Keep(weakly(self._first_numerator))}

    def _first_numerator(self, arena: Arena) -> Array:
        """Parameters that are added later share the weight of the others."""
        numerator: Array = arena.flat.astype(work_dtype(arena.dtype)) * self.weight
        return numerator

    def mean_of(self, params: Arenas) -> dict[str, Array]:
        """The mean of the numerators, including changes by local steps; collective."""
        if not self.begun:
            self.begin(params)
        return dict(super().mean_of(params))

    def _mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        numerator = self.engine.arrays.own.arrays[index]["numerator"]
        numerator[...] = self._moved(index, arena)
        if index == 0:
            weights = neighbours.gather(np.array([self.weight]))
            self._next = float(weighted_sum(weights, neighbours.weights)[0])
        for place, (parts,) in neighbours.windows(numerator):
            mixed = weighted_sum(parts, neighbours.weights)
            numerator[place] = mixed
            arena.flat[place] = mixed / mixed.dtype.type(self._next)

    def _take_numerators(self, arenas: Sequence[FlatArrays]) -> None:
        """Sets parameters so that their plain mean is that of the numerators. Collective."""
        # The mean weight is 1 unless workers were lost.
        weights = self.comm.collect(self.weight)
        for index, arena in enumerate(arenas):
            share = work_dtype(arena.dtype).type(sum(weights) / len(weights))
            arena.flat[...] = self._moved(index, arena) / share

    def _moved(self, index: int, arena: FlatArrays) -> Array:
        """The numerator plus the changes of the parameters since the last round."""
        numerator = self.engine.arrays.own.arrays[index]["numerator"]
        if self.weight == 1:
            return arena.flat.astype(numerator.dtype)
        moved: Array = numerator + (arena.flat - numerator / numerator.dtype.type(self.weight))
        return moved


class PushSum(WithNeighbors[PushSumAverager]):
    """Means are those of the numerators, and start them again with weight 1."""

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        self.averager._take_numerators(copies)
        for copy in copies:
            self.averager.comm.allreduce(copy.flat, "mean")

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        averager = self.averager
        if not averager.begun:
            averager.begin(arenas)
        averager._next = averager.weight
        if due.kind == "flush":
            averager._take_numerators(arenas)
        return super().combine(arenas, due, weight)

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        averager = self.averager
        if due.takes_the_mean:
            averager._next = 1.0
            self.engine.arrays.own.set("numerator", arenas)
        averager.weight = averager._next


class NoLoCoAverager(Gossip):
    """Every worker has slow weights phi and a momentum m. In every round, random pairs compute

        m_i   = mu m_i + nu mean(theta_j - phi_j) + gamma (mean(phi_j) - phi_i)
        phi_i = phi_i + m_i        theta_i = phi_i

    with the means over the pair. ``flush`` sets theta of all workers to its mean, and changes
    neither phi nor m.

    Attributes:
        lr, momentum, pull: nu, mu and gamma.
    """

    def __init__(
        self,
        schedule: Schedule,
        comm: CommLike | None = None,
        *,
        lr: float = 0.7,
        momentum: float = 0.5,
        pull: float = 0.7,
        seed: int = 0,
    ) -> None:
        """Collective, with errors as in ``Gossip``; everything must be equal on all ranks.

        Args:
            schedule: when rounds are due; every 50 steps in the authors' code.
            comm: as in ``ModelAverager``.
            lr: the factor for the pair's mean change, at least 0.
            momentum: in [0, 1).
            pull: the factor for the distance to the pair's mean slow weights, at least 0.
            seed: for the choice of pairs.
        """
        comm = self._workers_of(comm)

        def prepare() -> tuple[float, float, float]:
            return (
                checked_number("lr", lr),
                checked_number("momentum", momentum, below=1.0),
                checked_number("pull", pull),
            )

        numbers = agreed_among(comm, "numbers of NoLoCo", prepare, lambda made: [repr(made)])
        self.lr, self.momentum, self.pull = numbers
        super().__init__(schedule, random_pairs(seed), comm)
        state = self.engine.state
        state.declare_numbers(self, "lr", "momentum", "pull")
        keeps = {"slow": Keep("values"), "momentum": Keep()}
        state.declare("slow weights", self.engine.arrays.keep(keeps.copy))

    def _make_rule(self) -> NoLoCo:
        return NoLoCo(self)

    def _mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        self.engine.arrays.own.require_begun()
        slow, momenta = (
            self.engine.arrays.own.arrays[index][name] for name in ("slow", "momentum")
        )
        number = slow.dtype.type
        for place, parts in neighbours.windows(arena.flat - slow, slow):
            moves, slows = (weighted_mean(part, neighbours.weights) for part in parts)
            momentum, own = momenta[place], slow[place]
            momentum *= number(self.momentum)
            momentum += number(self.lr) * moves
            momentum += number(self.pull) * (slows - own)
            own += momentum
            arena.flat[place] = own


class NoLoCo(WithNeighbors[NoLoCoAverager]):
    """The slow weights start from the mean after the first steps."""

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        if due.initial:
            if not self.averager.begun:
                self.averager.begin(arenas)
            self.engine.arrays.own.set("slow", arenas)


class ChocoAverager(Gossip):
    """Every worker sends its neighbors compressed changes, from which they know a copy x̂ of it:

        x_i = x_i + gamma Σ_j w_ij (x̂_j - x̂_i)        q_i = C(x_i - x̂_i)        x̂_i = x̂_i + q_i

    Of the neighbors' copies, only the sum s_i = Σ_j w_ij x̂_j is stored. Values that a codec loses
    are included in the next change. ``flush`` gives all workers the mean, and does not change the
    copies.

    Attributes:
        codec, gamma: the compression, and the step size towards the neighbors' copies.
    """

    def __init__(
        self,
        schedule: Schedule,
        graph: Graph,
        codec: Codec,
        gamma: float,
        comm: CommLike | None = None,
    ) -> None:
        """Collective, with errors as in ``Gossip``; everything must be equal on all ranks.

        Args:
            schedule, comm: as in ``ModelAverager``.
            graph: the same in every round (``period`` 1), doubly stochastic.
            codec: of ``localsgd.codecs``.
            gamma: above 0 and at most 1; use a smaller one for stronger compression. The paper has
                0.04 for the top 1 % and 0.34 for 16 levels.
        """
        comm = self._workers_of(comm)

        def prepare() -> list[str]:
            checked_codec(codec)
            checked_number("gamma", gamma, above=0, at_most=1)
            if isinstance(graph, Graph) and graph.period != 1:
                raise ValueError(f"graph must be the same in every round, got {graph!r}")
            return [codec.name, repr(float(gamma))]

        agreed_among(comm, "codecs", prepare, lambda words: words)
        self.codec, self.gamma = codec, float(gamma)
        super().__init__(schedule, graph, comm)
        state = self.engine.state
        arrays = self.engine.arrays
        state.declare_numbers(self, "gamma")
        keeps = {"public": Keep("values"), "sum": Keep("values", mean_of="public")}
        state.declare("copies", arrays.keep(keeps.copy))
        # The stored sums contain the copies of other workers.
        arrays.is_always_divided = True

    def _make_rule(self) -> Choco:
        return Choco(self)

    def begin(self, params: Arenas) -> None:
        require_carried(self.comm, self.codec, as_arenas(params))
        super().begin(params)

    def _mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        self.engine.arrays.own.require_begun()
        public, sums = (self.engine.arrays.own.arrays[index][name] for name in ("public", "sum"))
        wide = arena.flat.astype(public.dtype)
        wide += public.dtype.type(self.gamma) * (sums - public)
        arena.flat[...] = wide
        codec = keyed_at(self.codec, self.comm.rank, self.mixed, index)
        message = np.empty(codec.encoded_bytes(wide.size), np.uint8)
        codec.encode(arena.flat - public, message)
        moved = np.empty_like(public)
        for rank, theirs in neighbours.gather(message).items():
            codec.decode(theirs, moved)
            sums += moved * public.dtype.type(neighbours.weights.get(rank, 0.0))
            if rank == self.comm.rank:
                public += moved


class Choco(WithNeighbors[ChocoAverager]):
    """In a changed group, neighbors send each other their copies once, uncompressed."""

    def follow_group(self, change: Change) -> None:
        super().follow_group(change)
        comm = self.averager.comm
        neighbours = Neighbours(comm, self.averager.graph.matrix(comm.size))
        for kept in self.engine.arrays.own.arrays:
            for place, (parts,) in neighbours.windows(kept["public"]):
                kept["sum"][place] = weighted_mean(parts, neighbours.weights)
