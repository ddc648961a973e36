"""``StreamingRule``: starts and applies the rounds of a model's fragments, as they are due."""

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


class StreamingRule(Anchored):
    """Starts the round of one fragment after the other, and applies results when they are due.

    Attributes:
        streaming: when rounds start, and when their results are applied.
        mixing: how much of its own value a worker keeps when a result is applied; with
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
        self.arrays.apply_all = weakly(self.apply_all)

    @property
    def streams(self) -> Sequence[Stream]:
        return self.arrays.streams

    @property
    def runs_in_background(self) -> bool:
        return self.streaming.delay > 0 and self.step >= self.counting.initial_steps

    def description(self) -> list[str]:
        plan = self.arrays.plan
        if not isinstance(plan, int):
            plan = [list(names) for names in plan]
        options = f"mixing={self.mixing}, keep_progress={self.keeps_progress}"
        return [*super().description(), f"fragments {plan!r}, {options}"]

    def rounds_due(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> Iterator[Due]:
        """Applies the results that are due, and yields the rounds that start.

        A flush applies the results of all running rounds, and then averages every fragment.
        """
        schedule = self.streaming
        starting: Sequence[int]
        if kind == "flush":
            self.apply_all(arenas)
            starting = range(len(self.streams))
        else:
            if schedule.of_all(step):
                yield self.rounds.due(kind, step, group, along)
            if schedule.delay:
                for index in schedule.arriving(step):
                    self._apply(self.streams[index], arenas, step)
            starting = schedule.leaving(step)
        for index in starting:
            yield self.rounds.due(kind, step, group, along if index == 0 else (), index)

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        """Starts the round of a fragment; before streaming begins, averages everything."""
        if due.fragment is None:
            return super().combine(arenas, due, weight)
        stream = self.streams[due.fragment]
        if due.kind == "flush":
            return self._average(stream.fragment, arenas, weight, due.label(), due.ready)
        label = due.label(self.begin_round(due))
        if due.along:
            # Average the companions first, since later collectives would wait for the round.
            with due.group.as_one():
                due.ready(weight)
                due.join(weight)
            due.along = []
        stream.samples = self.counting.ledger.samples[due.fragment]
        due.done = False
        in_background = self.streaming.delay > 0
        saves_memory = self.arrays.saves_memory
        if saves_memory:
            # The buffers are free, unless the program has set the step during a round.
            self.apply_all(arenas)
        stream.start(
            arenas,
            due,
            None if self.outer is None else self.outer.snapshot(),
            weight,
            label,
            in_background=in_background,
            keep_progress=self.keeps_progress,
            saves_memory=saves_memory,
        )
        if not in_background:
            self._apply(stream, arenas, due.step)
        return weight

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
            fragment = Fragment(stream.fragment.names, copies)
            label = f"the mean of fragment {index} after step {counting.step}"
            self._average(fragment, copies, counting.weight(index), label)

    def start_of_flush(self, arenas: Sequence[Arena]) -> Mapping[str, Array]:
        """The parameters after the results of the running rounds are applied."""
        results = [result for stream in self.streams if (result := stream.copy_result())]
        if not results:
            return {}
        copies = [FlatArrays(arena.layout, arena.read().copy()) for arena in arenas]
        for result in results:
            result.give(copies, self.mixing)
        parts = [part for result in results for part in result.parts]
        return {name: copies[part.index][name] for part in parts for name in part.names}

    def levels_in_flush(self) -> Mapping[str, int]:
        return {
            name: index
            for index, stream in enumerate(self.streams)
            for name in stream.fragment.names
        }

    def running_rounds(self) -> Sequence[Stream]:
        return [stream for stream in self.streams if stream.is_running]

    def apply_all(self, arenas: Sequence[Arena]) -> None:
        """Waits for all running rounds, and applies their results."""
        for stream in self.streams:
            self._apply(stream, arenas, self.counting.step)

    def apply_all_now(self, params: Arenas) -> None:
        """As ``apply_all``, between steps; a state that was just loaded may have rounds."""
        if not self.begun and any(stream.is_running for stream in self.streams):
            self.begin(params)
        self.apply_all(self.trained.of(params))

    def _apply(self, stream: Stream, arenas: Sequence[Arena], step: int) -> None:
        if stream.apply(arenas, self.mixing):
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
        weight = self.rounds.average(self.comm, fragment.parts, weight, label, ready=ready)
        fragment.give(arenas)
        return weight
