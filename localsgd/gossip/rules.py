"""The rules of the averagers in ``averagers.py``, which have their formulas."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from localsgd.arrays import Arena, Arenas, FlatArrays, as_arenas
from localsgd.averagers import require_carried
from localsgd.checks import checked_number
from localsgd.comm.changes import Change
from localsgd.comm.codecs import Codec, keyed_at
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import all_finite, work_dtype
from localsgd.core.options.anchored import changes_zeros
from localsgd.core.rounds import Due
from localsgd.core.rule import Rule, Setup
from localsgd.core.supports import Supports
from localsgd.gossip.graphs import Graph, check_stochastic
from localsgd.gossip.neighbours import Neighbours, weighted_mean, weighted_sum
from localsgd.store import Keep, Value, count, weakly


class WithNeighbors(Rule):
    """The rounds of D-PSGD; the other rules replace ``mix``.

    Attributes:
        is_doubly_stochastic: whether the rows of the graph's matrix must sum to 1, too.
    """

    supports = Supports(
        companions=False, samples=False, uneven=False, leaving_out=False, verify=False
    )
    is_doubly_stochastic = True

    def __init__(self, setup: Setup, graph: Graph) -> None:
        super().__init__(setup)
        self.graph = graph
        self.mixed = 0
        self.state.declare("mixed", Value(self, "mixed", count))

    def __repr__(self) -> str:
        return f"{self.name}({self.counting.schedule!r}, {self.graph!r})"

    def description(self) -> list[str]:
        return [*super().description(), f"graph {self.graph!r}"]

    def mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        """Mixes arena number ``index`` with those of the neighbors."""
        for place, (parts,) in neighbours.windows(arena.flat):
            arena.flat[place] = weighted_mean(parts, neighbours.weights)

    def regroup(self, change: Change) -> None:
        """Uses the graph for the current workers, who keep their parameters. Collective.

        A new worker counts like the one whose state it has.

        Raises:
            ValueError: on every rank, if the graph has no weights for this number of workers.
        """
        super().regroup(change)
        size = self.comm.size
        try:
            check_stochastic(self.graph.matrix(size), rows=self.is_doubly_stochastic)
        except ValueError as error:
            raise ValueError(
                f"gossip must have a graph for the remaining {size} of {change.before.size} "
                f"workers, got {self.graph!r}: {error}"
            ) from error

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        if due.takes_the_mean:
            return super().combine(arenas, due, weight)
        self.check_companions(due.along)
        if weight is not None:
            self.supports.require("samples", "gossip")
        group = due.group
        neighbours = Neighbours(group, self.graph.matrix(group.size, self.mixed))
        layouts = [(arena.names, arena.flat.size, arena.dtype.name) for arena in arenas]
        words = f"{self!r} of {layouts} in round {self.mixed}"
        finite = all(group.within(all(all_finite(arena.flat) for arena in arenas)))
        error = neighbours.compare(words, due.step, finite=finite)
        if error is not None:
            self._serve(arenas, neighbours)
            raise error
        for index, arena in enumerate(arenas):
            self.mix(index, arena, neighbours)
        self.mixed += 1
        return None

    def _serve(self, arenas: Sequence[Arena], neighbours: Neighbours) -> None:
        """Sends waiting neighbors the values that they need, and changes nothing."""
        state, values = self.state_dict(), [arena.flat.copy() for arena in arenas]
        try:
            for index, arena in enumerate(arenas):
                self.mix(index, arena, neighbours)
        finally:
            for arena, before in zip(arenas, values, strict=True):
                arena.flat[...] = before
            self.load_state_dict(state)


class PushSum(WithNeighbors):
    """Means are those of the numerators, and start them again with weight 1."""

    is_doubly_stochastic = False

    def __init__(self, setup: Setup, graph: Graph) -> None:
        super().__init__(setup, graph)
        self.weight = 1.0
        self._next = 1.0
        # All workers continue from the mean with weight 1.
        weight = Value(self, "weight", partial(checked_number, above=0), resized=lambda _: 1.0)
        self.state.declare("weight", weight)
        self.state.declare("numerators", self.arrays.keep(self._keeps))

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

    def mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        numerator = self.arrays.own.arrays[index]["numerator"]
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
        numerator = self.arrays.own.arrays[index]["numerator"]
        if self.weight == 1:
            return arena.flat.astype(numerator.dtype)
        moved: Array = numerator + (arena.flat - numerator / numerator.dtype.type(self.weight))
        return moved

    def start_of_flush(self, arenas: Sequence[Arena]) -> dict[str, Array]:
        if not self.begun or self.weight == 1:
            return {}
        flats = (
            self._moved(index, arena).astype(arena.dtype) for index, arena in enumerate(arenas)
        )
        views = (arena.layout.views(flat) for arena, flat in zip(arenas, flats, strict=True))
        return {name: array for of_arena in views for name, array in of_arena.items()}

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        self._take_numerators(copies)
        for copy in copies:
            self.comm.allreduce(copy.flat, "mean")

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        if not self.begun:
            self.begin(arenas)
        self._next = self.weight
        if due.kind == "flush":
            self._take_numerators(arenas)
        return super().combine(arenas, due, weight)

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        if due.takes_the_mean:
            self._next = 1.0
            self.arrays.own.set("numerator", arenas)
        self.weight = self._next


class NoLoCo(WithNeighbors):
    """The slow weights start from the mean after the first steps."""

    def __init__(self, setup: Setup, graph: Graph, lr: float, momentum: float, pull: float) -> None:
        super().__init__(setup, graph)
        self.lr = lr
        self.momentum = momentum
        self.pull = pull
        self.state.declare_numbers(self, "lr", "momentum", "pull")
        keeps = {"slow": Keep("values"), "momentum": Keep()}
        self.state.declare("slow weights", self.arrays.keep(keeps.copy))

    def mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        self.arrays.own.require_begun()
        slow, momenta = (self.arrays.own.arrays[index][name] for name in ("slow", "momentum"))
        number = slow.dtype.type
        for place, parts in neighbours.windows(arena.flat - slow, slow):
            moves, slows = (weighted_mean(part, neighbours.weights) for part in parts)
            momentum, own = momenta[place], slow[place]
            momentum *= number(self.momentum)
            momentum += number(self.lr) * moves
            momentum += number(self.pull) * (slows - own)
            own += momentum
            arena.flat[place] = own

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        if due.initial:
            if not self.begun:
                self.begin(arenas)
            self.arrays.own.set("slow", arenas)


class Choco(WithNeighbors):
    """In a changed group, neighbors send each other their copies once, uncompressed."""

    def __init__(self, setup: Setup, graph: Graph, codec: Codec, gamma: float) -> None:
        super().__init__(setup, graph)
        self.codec = codec
        self.gamma = gamma
        self.state.declare_numbers(self, "gamma")
        keeps = {"public": Keep("values"), "sum": Keep("values", mean_of="public")}
        self.state.declare("copies", self.arrays.keep(keeps.copy))
        # The stored sums contain the copies of other workers.
        self.arrays.is_always_divided = True

    @property
    def moves_unchanged(self) -> bool:
        return changes_zeros(self.codec)

    def begin(self, params: Arenas) -> None:
        require_carried(self.comm, self.codec, as_arenas(params))
        super().begin(params)

    def mix(self, index: int, arena: Arena, neighbours: Neighbours) -> None:
        self.arrays.own.require_begun()
        public, sums = (self.arrays.own.arrays[index][name] for name in ("public", "sum"))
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

    def regroup(self, change: Change) -> None:
        super().regroup(change)
        comm = self.comm
        neighbours = Neighbours(comm, self.graph.matrix(comm.size))
        for kept in self.arrays.own.arrays:
            for place, (parts,) in neighbours.windows(kept["public"]):
                kept["sum"][place] = weighted_mean(parts, neighbours.weights)
