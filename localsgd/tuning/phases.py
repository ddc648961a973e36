"""``InPhases``: streaming whose fragments, codec and outer optimizer change during training.

Every phase starts from parameters that are equal on all workers, with new fragments, a new anchor
and no outer momentum. A last blocking round makes them equal; if it does not, a flush. Only
``continue_as`` keeps these, for a phase that differs in its schedule, codec or numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from localsgd.arrays import Arena
from localsgd.averagers.streaming.rule import StreamingRule
from localsgd.checks import difference_of
from localsgd.comm import Codec
from localsgd.comm.communicator import Communicator
from localsgd.core.companions import Companion
from localsgd.core.listeners import Kind
from localsgd.core.options.flush_weight import flush_weight
from localsgd.core.rounds import Due
from localsgd.core.rule import Setup
from localsgd.core.schedules import Streaming
from localsgd.outer import OuterOptimizer
from localsgd.store import weakly
from localsgd.tuning.flushes import CompressedFlushes, FlushOptions
from localsgd.tuning.stream_guard import StreamGuard


@dataclass(frozen=True)
class Phase:
    """The rounds and flushes of a part of the training.

    Attributes:
        outer, codec: as ``outer`` and ``compress`` of ``ModelAverager``.
        is_direct: whether hosts exchange their changes directly; needs both of these.
        flush: None if flushes are exact.
        keeps_equal: whether all workers should have the same parameters after every step.
        mixing: the share of a round's change that workers leave out; needs a delay.
    """

    outer: OuterOptimizer | None = None
    codec: Codec | None = None
    is_direct: bool = False
    flush: FlushOptions | None = None
    keeps_equal: bool = False
    mixing: float = 0.0


class InPhases(StreamingRule):
    """Runs the rounds of the current phase. Local steps during a round are added to its result."""

    def __init__(
        self,
        setup: Setup,
        companions_due: Callable[[Sequence[Companion], int, int], Sequence[Companion]],
    ) -> None:
        """``arrange`` must follow.

        Args:
            companions_due: gets the companions, a step, and that of the first fragment's last round
                or flush. It returns what to average after the step besides the parameters.
        """
        super().__init__(setup, Streaming(1, 1), keeps_progress=False)
        self._phase, self._companions_due = Phase(), companions_due
        self._guard = StreamGuard(self.rounds, weakly(self.apply_all))
        self._flushes = CompressedFlushes(self.rounds, self.state)
        # Whether the workers were equal when the current flush began.
        self._are_equal = False

    def arrange(self, phase: Phase, streaming: Streaming) -> None:
        """Replaces fragments and arrays by those of a phase, which have not begun."""
        streams = self.arrays
        self._follow(phase, streaming)
        streams.divide(
            streaming.fragments,
            phase.codec,
            error_feedback=True,
            direct=phase.is_direct,
        )
        self.counting.ledger.resize(streaming.fragments, streaming.warmup_steps)

    def land_all(self, arenas: Sequence[Arena], along: Sequence[Companion], step: int) -> None:
        """Applies all running rounds, instead of the rounds after this step. Collective."""
        rounds, comm = self.rounds, self.comm
        rounds.announce(arenas, comm, "round", step)
        with self._guard.repairing(arenas, rounds.due("round", step, comm, along)):
            self._restore(arenas, step)
            self.apply_all(arenas)

    def continue_as(self, arenas: Sequence[Arena], phase: Phase, streaming: Streaming) -> None:
        """After ``land_all``, gives the current fragments and arrays to a phase. Collective."""
        assert phase.codec is not None
        self._follow(phase, streaming)
        self.arrays.continue_with_codec(phase.codec, arenas)

    def _follow(self, phase: Phase, streaming: Streaming) -> None:
        streams = self.arrays
        self._phase, self._flushes.retracted = phase, []
        self.streaming, self.keeps_progress = streaming, streaming.delay > 0
        self.mixing = phase.mixing
        streams.optimizer = phase.outer
        streams.has_rounds = not phase.keeps_equal
        is_serial = streaming.fragments * streaming.delay <= streaming.period
        streams.serial = streaming if is_serial and self.guard.verify is None else None

    def completes_flush(self, step: int) -> bool:
        """Whether the workers must meet after this step, also if the schedule has no round."""
        return bool(self._flushes.retracted) and step == self._flushes.last_step + 1

    def synchronize(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> bool:
        self.rounds.announce(arenas, group, kind, step)
        due = self.rounds.due(kind, step, group, along)
        with self._guard.repairing(arenas, due):
            if kind == "flush":
                self._flush(arenas, due)
            else:
                last_met = self.counting.ledger.settled[0]
                self._run_rounds(arenas, due, self._companions_due(along, step, last_met))
        if kind == "flush" or self._phase.keeps_equal:
            self._guard.verify_equal(arenas, due)
        return True

    def end_phase(self, arenas: Sequence[Arena], along: Sequence[Companion], step: int) -> None:
        """Makes the workers equal, instead of the rounds after this step. Collective."""
        rounds, comm, phase = self.rounds, self.comm, self._phase
        rounds.announce(arenas, comm, "round", step)
        with self._guard.repairing(arenas, rounds.due("round", step, comm, along)):
            self._restore(arenas, step)
            self.apply_all(arenas)
            # Only one round of a step can be undone, and one may just have arrived.
            if phase.codec is not None and not (phase.is_direct or self.streams[0].may_fail):
                self._run_blocking_rounds(arenas, step)
            if not self._workers_differ(arenas):
                return
            if self._flush_options is None:
                self._run(arenas, self.rounds_due(arenas, "flush", step, comm, along))
            else:
                self._are_equal, due = False, rounds.due("flush", step, comm, along)
                self._run(arenas, [replace(due, ends_phase=True)])

    def equalize(self, arenas: Sequence[Arena]) -> None:
        """Sets the workers to their exact mean if they differ, before ``begin``. Collective."""
        if self._workers_differ(arenas):
            self.rounds.average_now(arenas)

    def _combine_whole(
        self, arenas: Sequence[Arena], due: Due, weight: float | None
    ) -> float | None:
        """Also runs a flush of all fragments at once: a compressed one, or one of equal workers."""
        if due.kind == "round":
            return super()._combine_whole(arenas, due, weight)
        options, label = self._flush_options, due.label()
        weight = flush_weight(due.group, weight, label)
        if self._are_equal:
            self.rounds.watch.look(due.group, arenas, weight, label)
        due.ready(weight)
        if options is not None and due.ends_phase:
            self._flushes.end_phase(self.streams, arenas, options, due.step)
        elif options is not None:
            streams, streaming = self.streams, self.streaming
            self._flushes.flush(streams, arenas, options, streaming, are_equal=self._are_equal)
        return weight

    def _run_rounds(self, arenas: Sequence[Arena], due: Due, along: Sequence[Companion]) -> None:
        """Applies the results and starts the rounds that are due after a step. Collective."""
        step, streaming = due.step, self.streaming
        self._restore(arenas, step)
        arriving = [self.streams[index] for index in streaming.arriving(step)]
        arriving = [stream for stream in arriving if stream.is_running or not streaming.delay]
        if along and 0 not in streaming.leaving(step):
            alone = replace(due, along=along)
            with due.group.as_one():
                alone.ready(None)
                alone.join(None)
            along = ()
        for of_fragment in self.rounds_due(arenas, "round", step, due.group, along):
            self.rounds.run(self, arenas, of_fragment)
        for stream in arriving:
            self._guard.verify_result(stream, due, streaming, is_direct=self._phase.is_direct)

    def _flush(self, arenas: Sequence[Arena], due: Due) -> None:
        self.apply_all(arenas)
        self._are_equal = not self._workers_differ(arenas)
        if self._are_equal or self._flush_options is not None:
            self._run(arenas, [due])
        else:
            self._run(arenas, self.rounds_due(arenas, "flush", due.step, due.group, due.along))

    def _restore(self, arenas: Sequence[Arena], step: int) -> None:
        """Undoes what the last flush has retracted; a job with other hosts may have loaded it."""
        if (options := self._flush_options) is None:
            self._flushes.retracted = []
        elif self._flushes.retracted:
            before = self.comm.traffic
            self._flushes.restore(self.streams, arenas, options, step)
            self.rounds.traffic += self.comm.traffic - before

    def _run_blocking_rounds(self, arenas: Sequence[Arena], step: int) -> None:
        """One of every fragment, whatever the schedule says. Collective."""
        rounds, comm = self.rounds, self.comm
        before = self.streaming, self.keeps_progress
        self.streaming, self.keeps_progress = replace(self.streaming, delay=0), False
        self.mixing = 0.0
        try:
            indexes = range(len(self.streams))
            self._run(arenas, (rounds.due("round", step, comm, (), index) for index in indexes))
        finally:
            self.streaming, self.keeps_progress = before
            self.mixing = self._phase.mixing

    def _run(self, arenas: Sequence[Arena], rounds: Iterable[Due]) -> None:
        for due in rounds:
            self.rounds.run(self, arenas, due)

    @property
    def _flush_options(self) -> FlushOptions | None:
        """None if flushes are exact, as always on one host."""
        return self._phase.flush if len(self.comm.topology.hosts) > 1 else None

    def _workers_differ(self, arenas: Sequence[Arena]) -> bool:
        """Whether any bit of the parameters differs. Collective."""
        comm = self.comm
        digests = [arena.digest() for arena in arenas] if comm.size > 1 else []
        return difference_of(comm, digests) is not None
