"""``Mean``: how a round combines the parameters, unless a method has another rule."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Generic, TypeVar

from localsgd.arrays import Arena, FlatArrays
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Communicator, Update
from localsgd.core.listeners import Companion, Kind
from localsgd.core.options.outer_steps import in_turn
from localsgd.core.rounds import Due
from localsgd.store import Owner

if TYPE_CHECKING:
    from localsgd.core.averager import ModelAverager

A = TypeVar("A", bound="ModelAverager")


class Mean(Generic[A]):
    """The weighted mean, with a codec, an outer step or a ``merge`` if the averager has them.

    Every method takes the mean in flushes and in its first steps. So other rules derive from this
    one, and override what differs.

    Attributes:
        begins_itself: whether the first step calls ``begin``, if the program has not.
    """

    begins_itself = False

    def __init__(self, averager: A) -> None:
        self._averager, self.engine = Owner(averager), averager.engine

    @property
    def averager(self) -> A:
        """The averager, with the numbers that a program may change."""
        return self._averager()

    @cached_property
    def takes_plain_arrays(self) -> bool:
        """Whether it needs the parameters only during a round, so that they need no arena."""
        return type(self) is Mean

    def is_due(self, step: int) -> bool:
        """Whether the workers must meet after this step, also if the schedule has no round."""
        return False

    def synchronize(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> bool:
        """Runs the rounds after a step, or a flush; returns whether workers met. Collective."""
        rounds, held = self.engine.rounds, False
        rounds.announce(arenas, group, kind, step)
        for due in self.rounds_due(arenas, kind, step, group, along):
            held = rounds.run(self, arenas, due)
            if held and due.done and rounds.watch.guard.verify is not None:
                rounds.watch.verify(arenas, due)
        # A step of streaming may only apply a result.
        return held or self.engine.arrays.are_of_fragments

    def rounds_due(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> Iterator[Due]:
        """The rounds after a step or in a flush; the caller runs each before it takes the next."""
        yield self.engine.rounds.due(kind, step, group, along)

    def needs_round(self, arenas: Sequence[Arena], due: Due) -> bool:
        """Whether a round that is due takes place. Collective."""
        return True

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        """Combines the workers' parameters. Collective.

        Returns:
            This worker's weight from now on.

        Raises:
            NoWeight: on every rank, if all weights are 0; nothing has changed then.
        """
        arrays, rounds, group = self.engine.arrays, self.engine.rounds, due.group
        of_all, takes_steps = group is self.engine.counting.comm, due.kind == "round"
        merges = arrays.merges if of_all and not arrays.are_of_fragments else None
        if merges is not None:
            merges.kept.require_same(arenas)
        if merges is not None and not due.takes_the_mean:
            label = due.label(self.begin_round(due))
            with group.as_one():
                weight = rounds.watch.look(group, arenas, weight, label)
                due.ready(weight)
                merges.run(arenas, due, weight, label, arrays.optimizer)
            return weight
        # What writes its arrays in a round of all.
        writing = [part for part in (arrays.outer, arrays.compressed) if part.kept.is_needed]
        if not of_all or not takes_steps:
            writing = []
        for part in writing:
            part.kept.open()
        updates, words = self.updates(arenas, due) if takes_steps else ((), "")
        is_exact = due.takes_the_mean or arrays.compressed not in writing
        weight = rounds.average(
            group,
            arenas,
            weight,
            due.label(words),
            needed=due.kind == "flush",
            codecs=() if is_exact else arrays.compressed.codecs(arenas),
            updates=updates,
            mix=0.0 if due.takes_the_mean else self.averager.mix,
            ready=due.ready,
        )
        if arrays.outer in writing:
            arrays.outer.share_means(group)
        for part in writing:
            part.settle(arenas, initial=due.initial)
            part.kept.close()
            part.kept.turn()
        if merges is not None and due.initial:
            merges.kept.set("anchor", arenas)
        return weight

    def begin_round(self, due: Due) -> str:
        """Prepares the outer optimizer for a step; returns text to compare between ranks."""
        optimizer = self.engine.arrays.optimizer
        return "" if optimizer is None else optimizer.begin_round()

    def updates(self, arenas: Sequence[Arena], due: Due) -> tuple[Sequence[Update | None], str]:
        """What a round does with every mean, and text to compare between ranks."""
        updates = [self.averager.update_of(index, arena) for index, arena in enumerate(arenas)]
        arrays = self.engine.arrays
        outer = arrays.outer.outer
        if outer is None or due.group is not self.engine.counting.comm:
            return updates, ""
        arrays.outer.kept.require_same(arenas)
        if due.initial:
            return updates, ""
        words = self.begin_round(due)
        steps = arrays.outer.updates(arenas, outer, exact=not arrays.compressed.acts)
        return list(map(in_turn, updates, steps)), words

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        """Updates what a method keeps to the parameters after a round. Not collective."""

    def follow_schedule(self) -> None:
        """Adapts to a schedule that has replaced another."""

    def follow_group(self, change: Change) -> None:
        """Adapts to a changed group, after the state was divided again. Collective."""

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        """Sets copies of all arenas to the model that stands for all workers. Collective."""
        self.engine.rounds.average_now(copies)
