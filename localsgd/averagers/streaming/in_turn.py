"""``InTurn``: the rounds of streaming, in which fragments of a model take turns."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from localsgd.arrays import Arena, Arenas, FlatArrays
from localsgd.averagers.streaming.fragment import Fragment
from localsgd.averagers.streaming.stream import Stream
from localsgd.averagers.streaming.streams import Streams
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.companions import Companion
from localsgd.core.counting import Ledger
from localsgd.core.listeners import Kind
from localsgd.core.options.anchored import Anchored
from localsgd.core.rounds import Due
from localsgd.core.rule import Setup
from localsgd.core.schedules import Streaming
from localsgd.core.supports import Supports
from localsgd.store import weakly


class InTurn(Anchored):
    """Starts the round of one fragment after the other, and applies results when they are due.

    Attributes:
        streaming: when rounds start and arrive.
        mixing: how much of its own value a worker keeps when a result arrives; with
            ``keeps_progress``, of its value at the start of the round.
        keeps_progress: whether the steps during a round are added to its result.
    """

    supports = Supports(leaving_out=False, verify=False, new_schedule=False)
    begins_itself = True
    arrays: Streams

    def __init__(self, setup: Setup, streaming: Streaming, *, keeps_progress: bool) -> None:
        super().__init__(setup, Streams(setup, steps_in_mean=False))
        self.streaming = streaming
        self.keeps_progress = keeps_progress
        self.mixing = 0.0
        self.counting.ledger = Ledger(streaming.fragments, nested=False)
        self.arrays.land = weakly(self.land)

    @property
    def streams(self) -> Sequence[Stream]:
        return self.arrays.streams

    @property
    def runs_in_background(self) -> bool:
        return self.streaming.delay > 0 and self.step >= self.counting.initial_steps

    def description(self) -> list[str]:
        plan = self.arrays.plan
        plan = plan if isinstance(plan, int) else [list(names) for names in plan]
        own = f"mixing={self.mixing}, keep_progress={self.keeps_progress}"
        return [*super().description(), f"fragments {plan!r}, {own}"]

    def rounds_due(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> Iterator[Due]:
        """A flush waits for all running rounds, and then averages every fragment."""
        schedule, rounds = self.streaming, self.rounds
        if kind == "flush":
            self.land(arenas)
        else:
            if schedule.of_all(step):
                yield rounds.due(kind, step, group, along)
            for index in schedule.arriving(step) if schedule.delay else ():
                self._arrive(self.streams[index], arenas, step)
        for index in range(len(self.streams)) if kind == "flush" else schedule.leaving(step):
            yield rounds.due(kind, step, group, along if index == 0 else (), index)

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        """Starts the round of a fragment; before streaming begins, averages everything."""
        if due.fragment is None:
            return self._combine_whole(arenas, due, weight)
        stream, outer = self.streams[due.fragment], self.outer
        if due.kind == "flush":
            return self._average(stream.fragment, arenas, weight, due.label(), due.ready)
        label = due.label(self.begin_round(due))
        if due.along:
            # Now, since all later communication would wait for the round.
            with due.group.as_one():
                due.ready(weight)
                due.join(weight)
            due.along = []
        stream.samples, due.done = self.counting.ledger.samples[due.fragment], False
        in_background, saves_memory = self.streaming.delay > 0, self.arrays.saves_memory
        if saves_memory:
            # The buffers are free, unless the program has set the step during a round.
            self.land(arenas)
        stream.leave(
            arenas,
            due,
            None if outer is None else outer.snapshot(),
            weight,
            label,
            in_background=in_background,
            keep_progress=self.keeps_progress,
            saves_memory=saves_memory,
        )
        if not in_background:
            self._arrive(stream, arenas, due.step)
        return weight

    def _combine_whole(
        self, arenas: Sequence[Arena], due: Due, weight: float | None
    ) -> float | None:
        return super().combine(arenas, due, weight)

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        if due.fragment is None:
            for index, stream in enumerate(self.streams):
                self.counting.ledger.settle(index, due.step)
                if due.kind == "round":
                    stream.set_anchor(arenas)

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        """The mean of a fragment is weighted by the samples since its last round started."""
        counting = self.counting
        if not self.arrays.begun:
            super().evaluate(copies)
            return
        for index, stream in enumerate(self.streams):
            names = [name for part in stream.fragment.parts for name in part.names]
            label = f"the mean of fragment {index} after step {counting.step}"
            self._average(Fragment(names, copies), copies, counting.weight(index), label)

    def start_of_flush(self, arenas: Sequence[Arena]) -> Mapping[str, Array]:
        """The parameters after the running rounds have arrived."""
        results = [result for stream in self.streams if (result := stream.copy_result())]
        copies = [FlatArrays(it.layout, it.read().copy()) for it in arenas] if results else []
        for result in results:
            result.give(copies, self.mixing)
        parts = [part for result in results for part in result.parts]
        return {name: copies[part.index][name] for part in parts for name in part.names}

    def levels_in_flush(self) -> Mapping[str, int]:
        return {
            name: index
            for index, stream in enumerate(self.streams)
            for part in stream.fragment.parts
            for name in part.names
        }

    def land(self, arenas: Sequence[Arena]) -> None:
        """Waits for all running rounds, and applies their results."""
        for stream in self.streams:
            self._arrive(stream, arenas, self.counting.step)

    def land_now(self, params: Arenas) -> None:
        """As ``land``, at the program's request; a state that was just loaded may have rounds."""
        if not self.begun and any(stream.is_running for stream in self.streams):
            self.begin(params)
        self.land(self.trained.of(params))

    def _arrive(self, stream: Stream, arenas: Sequence[Arena], step: int) -> None:
        if stream.arrive(arenas, self.mixing):
            self.rounds.complete(arenas, self.comm, "round", step, stream.traffic)

    def _average(
        self,
        fragment: Fragment,
        arenas: Sequence[FlatArrays],
        weight: float | None,
        label: str,
        ready: Callable[[float | None], object] = lambda weight: None,
    ) -> float | None:
        """Sets a fragment to its mean; the anchor does not change. Collective."""
        fragment.take(arenas)
        comm = self.comm
        weight = self.rounds.average(comm, fragment.parts, weight, label, ready=ready)
        fragment.give(arenas)
        return weight
