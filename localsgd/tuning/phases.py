"""``Phases``: changes the fragments, codec and outer optimizer of streaming during training.

Every phase starts from parameters that are equal on all workers, with new fragments, a new anchor
and no outer momentum. A last blocking round makes them equal; if it does not, a flush. Only
``continue_as`` keeps these, for a phase that differs in its schedule, codec or numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from localsgd.arrays import Arena
from localsgd.averagers.streaming.rule import StreamingRule
from localsgd.checks import difference_of
from localsgd.comm import Codec
from localsgd.comm.communicator import Communicator
from localsgd.core.companions import Companion
from localsgd.core.options.flush_weight import flush_weight
from localsgd.core.rounds import Due
from localsgd.core.schedules import Streaming
from localsgd.outer import OuterOptimizer
from localsgd.store import Owner, weakly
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


class Phases:
    """Runs a rule's rounds and flushes in the current phase, and ends or continues that phase.

    Local steps during a round are added to its result.
    """

    def __init__(
        self,
        rule: StreamingRule,
        companions_due: Callable[[Sequence[Companion], int, int], Sequence[Companion]],
    ) -> None:
        """``arrange`` must follow.

        Args:
            companions_due: gets the companions, a step, and that of the first fragment's last round
                or flush. It returns what to average after the step besides the parameters.
        """
        self._rule = Owner(rule)
        self._comm = rule.comm
        self._rounds = rule.rounds
        self._companions_due = companions_due
        self._phase = Phase()
        self._guard = StreamGuard(rule.rounds, weakly(rule.apply_all))
        self._flushes = CompressedFlushes(rule.rounds, rule.state)
        # Whether the workers were equal when the current flush began.
        self._are_equal = False

    # Rounds; all of this is collective

    def run_rounds(
        self, arenas: Sequence[Arena], step: int, group: Communicator, along: Sequence[Companion]
    ) -> None:
        """Applies the results and starts the rounds that are due after a step."""
        self._rounds.announce(arenas, group, "round", step)
        due = self._rounds.due("round", step, group, along)
        with self._guard.repairing(arenas, due):
            last_met = self._rounds.counting.ledger.settled[0]
            self._run_due(arenas, due, self._companions_due(along, step, last_met))
        if self._phase.keeps_equal:
            self._guard.verify_equal(arenas, due)

    def _run_due(self, arenas: Sequence[Arena], due: Due, along: Sequence[Companion]) -> None:
        rule = self._rule()
        schedule = rule.streaming
        self._restore(arenas, due.step)
        arriving = [rule.streams[index] for index in schedule.arriving(due.step)]
        arriving = [stream for stream in arriving if stream.is_running or not schedule.delay]
        if along and 0 not in schedule.leaving(due.step):
            # No round of the first fragment carries the companions.
            of_companions = replace(due, along=along)
            with due.group.as_one():
                of_companions.ready(None)
                of_companions.join(None)
            along = ()
        self._run(arenas, rule.rounds_due(arenas, "round", due.step, due.group, along))
        for stream in arriving:
            self._guard.verify_result(stream, due, schedule, is_direct=self._phase.is_direct)

    def _run_blocking_rounds(self, arenas: Sequence[Arena], step: int) -> None:
        """One of every fragment, whatever the schedule says."""
        rule = self._rule()
        schedule = rule.streaming
        self._use_schedule(replace(schedule, delay=0), mixing=0.0)
        try:
            for index in range(len(rule.streams)):
                self._run(arenas, [self._rounds.due("round", step, self._comm, (), index)])
        finally:
            self._use_schedule(schedule, mixing=self._phase.mixing)

    def _run(self, arenas: Sequence[Arena], rounds: Iterable[Due]) -> None:
        for due in rounds:
            self._rounds.run(self._rule(), arenas, due)

    # Flushes

    def flush(
        self, arenas: Sequence[Arena], step: int, group: Communicator, along: Sequence[Companion]
    ) -> None:
        """Applies all running rounds, and makes the workers equal. Collective."""
        rule = self._rule()
        self._rounds.announce(arenas, group, "flush", step)
        due = self._rounds.due("flush", step, group, along)
        with self._guard.repairing(arenas, due):
            rule.apply_all(arenas)
            self._are_equal = not self._workers_differ(arenas)
            if self._are_equal or self._flush_options is not None:
                self._run(arenas, [due])
            else:
                self._run(arenas, rule.rounds_due(arenas, "flush", step, group, due.along))
        self._guard.verify_equal(arenas, due)

    def combine_in_flush(
        self, arenas: Sequence[Arena], due: Due, weight: float | None
    ) -> float | None:
        """The rule's ``combine`` for all fragments at once: compressed, or of equal workers."""
        rule = self._rule()
        options = self._flush_options
        label = due.label()
        weight = flush_weight(due.group, weight, label)
        if self._are_equal:
            self._rounds.watch.look(due.group, arenas, weight, label)
        due.ready(weight)
        if options is not None and due.ends_phase:
            self._flushes.end_phase(rule.streams, arenas, options, due.step)
        elif options is not None:
            are_equal = self._are_equal
            self._flushes.flush(rule.streams, arenas, options, rule.streaming, are_equal=are_equal)
        return weight

    def completes_flush(self, step: int) -> bool:
        """Whether the workers must meet after this step, also if the schedule has no round."""
        return bool(self._flushes.retracted) and step == self._flushes.last_step + 1

    def _restore(self, arenas: Sequence[Arena], step: int) -> None:
        """Undoes what the last flush has retracted; a job with other hosts may have loaded it."""
        options = self._flush_options
        if options is None:
            self._flushes.retracted = []
        elif self._flushes.retracted:
            before = self._comm.traffic
            self._flushes.restore(self._rule().streams, arenas, options, step)
            self._rounds.traffic += self._comm.traffic - before

    @property
    def _flush_options(self) -> FlushOptions | None:
        """None if flushes are exact, as always on one host."""
        return self._phase.flush if len(self._comm.topology.hosts) > 1 else None

    # From one phase to the next

    def arrange(self, phase: Phase, streaming: Streaming) -> None:
        """Replaces fragments and arrays by those of a phase, which have not begun."""
        self._follow(phase, streaming)
        self._rule().arrays.divide(
            streaming.fragments, phase.codec, error_feedback=True, direct=phase.is_direct
        )
        self._rounds.counting.ledger.resize(streaming.fragments, streaming.warmup_steps)

    def apply_all(self, arenas: Sequence[Arena], along: Sequence[Companion], step: int) -> None:
        """Applies all running rounds, instead of the rounds after this step. Collective."""
        with self._instead_of_rounds(arenas, along, step):
            self._rule().apply_all(arenas)

    def continue_as(self, arenas: Sequence[Arena], phase: Phase, streaming: Streaming) -> None:
        """After ``apply_all``, gives the current fragments and arrays to a phase. Collective."""
        assert phase.codec is not None
        self._follow(phase, streaming)
        self._rule().arrays.continue_with_codec(phase.codec, arenas)

    def end(self, arenas: Sequence[Arena], along: Sequence[Companion], step: int) -> None:
        """Makes the workers equal, instead of the rounds after this step. Collective."""
        rule = self._rule()
        phase = self._phase
        with self._instead_of_rounds(arenas, along, step):
            rule.apply_all(arenas)
            # Only one round of a step can be undone, and one may just have been applied.
            if phase.codec is not None and not (phase.is_direct or rule.streams[0].may_fail):
                self._run_blocking_rounds(arenas, step)
            if not self._workers_differ(arenas):
                return
            if self._flush_options is None:
                self._run(arenas, rule.rounds_due(arenas, "flush", step, self._comm, along))
            else:
                self._are_equal = False
                due = self._rounds.due("flush", step, self._comm, along)
                self._run(arenas, [replace(due, ends_phase=True)])

    def equalize(self, arenas: Sequence[Arena]) -> None:
        """Sets the workers to their exact mean if they differ, before ``begin``. Collective."""
        if self._workers_differ(arenas):
            self._rounds.average_now(arenas)

    @contextmanager
    def _instead_of_rounds(
        self, arenas: Sequence[Arena], along: Sequence[Companion], step: int
    ) -> Iterator[None]:
        """A block that takes the place of a step's rounds, with listeners and guard. Collective."""
        self._rounds.announce(arenas, self._comm, "round", step)
        with self._guard.repairing(arenas, self._rounds.due("round", step, self._comm, along)):
            self._restore(arenas, step)
            yield

    def _follow(self, phase: Phase, streaming: Streaming) -> None:
        rule = self._rule()
        self._phase = phase
        self._flushes.retracted = []
        self._use_schedule(streaming, mixing=phase.mixing)
        rule.arrays.optimizer = phase.outer
        rule.arrays.has_rounds = not phase.keeps_equal
        is_serial = streaming.fragments * streaming.delay <= streaming.period
        rule.arrays.serial = streaming if is_serial and rule.guard.verify is None else None

    def _use_schedule(self, streaming: Streaming, *, mixing: float) -> None:
        rule = self._rule()
        rule.streaming = streaming
        rule.keeps_progress = streaming.delay > 0
        rule.mixing = mixing

    def _workers_differ(self, arenas: Sequence[Arena]) -> bool:
        """Whether any bit of the parameters differs. Collective."""
        digests = [arena.digest() for arena in arenas] if self._comm.size > 1 else []
        return difference_of(self._comm, digests) is not None
