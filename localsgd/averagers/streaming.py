"""Averagers whose rounds run in the background, of a whole model or of one fragment at a time.

A fragment's round starts after a step: its parameters are copied, and their mean and outer step are
computed during the next ``delay`` steps. Then the result is mixed into the parameters:

    parameters = mixing · parameters + (1 - mixing) · result

Sources: Douillard et al., Streaming DiLoCo (arXiv 2501.18512), Algorithm 2. ``keep_progress`` is
delayed averaging, as in Zhu et al., DaSGD (arXiv 2006.00441): the local steps during the round are
added to the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from localsgd.arrays import Arena, Arenas, FlatArrays, Plan, fragments_of
from localsgd.checks import agreed_among, as_plain, checked_flag, checked_number, workers_of
from localsgd.comm import NON_MEMBER, Codec
from localsgd.comm.contract import Communicator
from localsgd.engine.averager import ModelAverager, Options
from localsgd.engine.counting import Ledger
from localsgd.engine.fragment import Fragment
from localsgd.engine.guard import RAISING, Guard
from localsgd.engine.hooks import Companion, Kind
from localsgd.engine.mean import Mean
from localsgd.engine.merges import Merge
from localsgd.engine.rounds import Due
from localsgd.engine.stream import Stream
from localsgd.engine.streams import Streams
from localsgd.engine.supports import Supports
from localsgd.outer import OuterOptimizer
from localsgd.schedules import Streaming
from localsgd.store import Owner, weakly

if TYPE_CHECKING:
    from typing_extensions import Unpack


class StreamingAverager(ModelAverager):
    """Averages a model in fragments, each in the background for some steps.

    With one fragment, no delay and no mixing, the results have the same bits as with
    ``ModelAverager(every(period))``. Other arrays (``along``) are averaged whenever a round of the
    first fragment starts. A worker's weight is its samples since the last round of the fragment.
    """

    supports = Supports(update_of=False, leaving_out=False, verify=False, new_schedule=False)
    _arrays_type = Streams

    def __init__(
        self,
        period: int,
        fragments: int | Plan,
        comm: Communicator | None = None,
        *,
        outer: OuterOptimizer | None = None,
        compress: Codec | None = None,
        error_feedback: bool = True,
        delay: int = 0,
        mixing: float = 0.0,
        keep_progress: bool = False,
        synchronous_steps: int = 0,
        warmup_steps: int = 0,
        guard: Guard | None = RAISING,
        merge: Merge | None = None,
    ) -> None:
        """Collective, with errors as in ``ModelAverager``; everything must be equal on all ranks.

        Args:
            period: steps from one round of a fragment to its next.
            fragments: names of parameters for every fragment, as ``localsgd.arrays`` makes them; or
                the number of fragments, which then have similar sizes.
            comm, outer, compress, error_feedback, merge: as in ``ModelAverager``.
            delay: the number of steps during which a round runs, at most ``period``.
            mixing: how much of its own value a worker keeps when a result arrives, in [0, 1]: 0
                discards the steps of the delay, 1 ignores the results.
            keep_progress: whether the steps of the delay are added to the result; needs mixing 0.
            synchronous_steps, warmup_steps: as in ``every``; streaming begins after them.
            guard: as in ``ModelAverager``, but it cannot leave out workers or verify. NaN or
                infinity in a fragment is an error when its round starts if it is compressed,
                otherwise when the result arrives; the parameters do not change.
        """
        comm, fragments = workers_of(comm), as_plain(fragments)

        def prepare() -> Streaming:
            share = checked_number("mixing", mixing, at_most=1)
            if share and checked_flag("keep_progress", keep_progress):
                raise ValueError(f"keep_progress must have mixing 0, got {mixing}")
            count = fragments_of(fragments)
            return Streaming(period, count, delay, synchronous_steps, warmup_steps)

        def words(made: Streaming) -> list[str]:
            plan = [] if isinstance(fragments, int) else [repr(list(names)) for names in fragments]
            return [repr(made), f"mixing={mixing}", f"keep_progress={keep_progress}", *plan]

        self.streaming = agreed_among(comm, "fragments", prepare, words, by_part=True)
        self.mixing = float(mixing)
        super().__init__(
            self.streaming,
            comm,
            outer=outer,
            # Only to compare it: every fragment has its own compression.
            compress=compress,
            error_feedback=error_feedback,
            guard=guard,
            merge=merge,
        )
        engine = self.engine
        engine.state.declare_numbers(self, "mixing")
        engine.counting.ledger = Ledger(self.streaming.fragments, nested=False)
        assert isinstance(engine.arrays, Streams)
        self._streams = engine.arrays
        self._streams.divide(fragments, engine.counting, compress, error_feedback=error_feedback)
        self._rule = self._in_turn = InTurn(self, self._streams, keep_progress and delay > 0)
        self._streams.land = weakly(self._in_turn.land)

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts one local step; applies results that are due, and starts rounds that are due.

        Like ``ModelAverager.average_parameters``, but workers differ while rounds are running, and
        afterwards because of ``mixing``.

        Returns:
            Whether a round of a fragment has started or ended.
        """
        if self.comm is not NON_MEMBER and not self.begun:
            self.begin(params)
        is_due = self.is_due()
        super().average_parameters(params, along)
        return is_due

    def land(self, params: Arenas) -> None:
        """Waits for all running rounds, and applies their results now.

        Not collective, except between ``load_state_dict`` and the first step.
        """
        if not self.begun and any(stream.away for stream in self._streams.streams):
            self.begin(params)
        self._in_turn.land(self.engine.trained.of(params))

    def words(self) -> list[str]:
        plan = self._streams.plan
        plan = plan if isinstance(plan, int) else [list(names) for names in plan]
        own = f"mixing={self.mixing}, keep_progress={self._in_turn.keeps_progress}"
        return [*super().words(), f"fragments {plan!r}, {own}"]


class InTurn(Mean[StreamingAverager]):
    """Starts the round of one fragment after the other, and applies results when they are due."""

    def __init__(self, averager: StreamingAverager, streams: Streams, keeps_progress: bool) -> None:
        super().__init__(averager)
        self._arrays, self.keeps_progress = Owner(streams), keeps_progress

    @property
    def _streams(self) -> Sequence[Stream]:
        return self._arrays().streams

    def rounds_due(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> Iterator[Due]:
        """A flush waits for all running rounds, and then averages every fragment."""
        schedule, rounds = self.averager.streaming, self.engine.rounds
        if kind == "flush":
            self.land(arenas)
        else:
            if schedule.of_all(step):
                yield rounds.due(kind, step, group, along)
            for index in schedule.arriving(step) if schedule.delay else ():
                self._arrive(self._streams[index], arenas, step)
        for index in range(len(self._streams)) if kind == "flush" else schedule.leaving(step):
            yield rounds.due(kind, step, group, along if index == 0 else (), index)

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        """Starts the round of a fragment; before streaming begins, averages everything."""
        if due.fragment is None:
            return super().combine(arenas, due, weight)
        stream, outer = self._streams[due.fragment], self.averager.outer
        if due.kind == "flush":
            return self._average(stream.fragment, arenas, weight, due.label(), due.ready)
        label = due.label(self.begin_round(due))
        if due.along:
            # Now, since all later communication would wait for the round.
            with due.group.as_one():
                due.ready(weight)
                due.join(weight)
            due.along = []
        stream.samples, due.done = self.engine.counting.ledger.samples[due.fragment], False
        in_background = self.averager.streaming.delay > 0
        stream.leave(
            arenas,
            due,
            None if outer is None else outer.snapshot(),
            weight,
            label,
            in_background=in_background,
            keep_progress=self.keeps_progress,
        )
        if not in_background:
            self._arrive(stream, arenas, due.step)
        return weight

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        if due.fragment is None:
            for index, stream in enumerate(self._streams):
                self.engine.counting.ledger.settle(index, due.step)
                stream.set_anchor(arenas)

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        """The mean of a fragment is weighted by the samples since its last round started."""
        counting = self.engine.counting
        if not self.engine.arrays.begun:
            super().evaluate(copies)
            return
        for index, stream in enumerate(self._streams):
            names = [name for part in stream.fragment.parts for name in part.names]
            label = f"the mean of fragment {index} after step {counting.step}"
            self._average(Fragment(names, copies), copies, counting.weight(index), label)

    def land(self, arenas: Sequence[Arena]) -> None:
        """Waits for all running rounds, and applies their results."""
        for stream in self._streams:
            self._arrive(stream, arenas, self.engine.counting.step)

    def _arrive(self, stream: Stream, arenas: Sequence[Arena], step: int) -> None:
        if stream.arrive(arenas, self.averager.mixing):
            self.engine.rounds.complete(arenas, self.averager.comm, "round", step, stream.traffic)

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
        comm = self.averager.comm
        weight = self.engine.rounds.average(comm, fragment.parts, weight, label, ready=ready)
        fragment.give(arenas)
        return weight


class OverlappedAverager(StreamingAverager):
    """Delayed averaging: a round of all parameters runs during the next ``delay`` steps.

        parameters = parameters + (mean - parameters when the round began)

    So the local steps during the round are kept, and workers differ by these steps afterwards.

    Source: Zhu et al., DaSGD (arXiv 2006.00441).
    """

    def __init__(
        self,
        period: int,
        delay: int,
        comm: Communicator | None = None,
        *,
        synchronous_steps: int = 0,
        warmup_steps: int = 0,
        **options: Unpack[Options],
    ) -> None:
        """Collective; arguments, options and errors as in ``StreamingAverager``."""
        super().__init__(
            period,
            1,
            comm,
            delay=delay,
            keep_progress=True,
            synchronous_steps=synchronous_steps,
            warmup_steps=warmup_steps,
            **options,
        )
