"""Averagers whose rounds run in the background, of a whole model or of one fragment at a time.

A fragment's round starts after a step: its parameters are copied, and their mean and outer step are
computed during the next ``delay`` steps. Then the result is mixed into the parameters:

    parameters = mixing · parameters + (1 - mixing) · result

Sources: Douillard et al., Streaming DiLoCo (arXiv 2501.18512), Algorithm 2. ``keep_progress`` is
delayed averaging, as in Zhu et al., DaSGD (arXiv 2006.00441): the local steps during the round are
added to the result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from localsgd.arrays import Arena, Arenas, FlatArrays, Plan, checked_plan, fragments_of
from localsgd.averagers.averager import Merge, ModelAverager, Options
from localsgd.averagers.compressed_rounds import CompressedRounds
from localsgd.averagers.fragment import Fragment
from localsgd.averagers.guard import RAISING, Guard
from localsgd.averagers.hooks import Companion
from localsgd.averagers.merges import Merges
from localsgd.averagers.outer_steps import OuterSteps
from localsgd.averagers.rounds import Due, Ledger
from localsgd.averagers.state import Use
from localsgd.averagers.stream import Stream
from localsgd.checks import agreed_among, as_plain, checked_flag, checked_number, workers_of
from localsgd.comm import NON_MEMBER, Codec
from localsgd.comm.changes import Change
from localsgd.comm.contract import Communicator
from localsgd.outer import OuterOptimizer
from localsgd.schedules import Streaming
from localsgd.store import Entries, Group, Parameter, Parameters, Pool

if TYPE_CHECKING:
    from typing_extensions import Unpack


class StreamingAverager(ModelAverager):
    """Averages a model in fragments, each in the background for some steps.

    With one fragment, no delay and no mixing, the results have the same bits as with
    ``ModelAverager(every(period))``. Other arrays (``along``) are averaged whenever a round of the
    first fragment starts. A worker's weight is its samples since the last round of the fragment.
    """

    _equal = _leaves_out = _has_mean = _follows_any_schedule = False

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
        self._plan = fragments
        self.mixing, self._keeps_progress = float(mixing), keep_progress and delay > 0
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
        self._keep_numbers("mixing")
        self._ledger = Ledger(self.streaming.fragments, nested=False)
        method = self._given_method
        self._streams = [
            Stream(
                comm,
                OuterSteps(outer if method is None else None, comm, self._counts),
                CompressedRounds(compress, comm, error_feedback=error_feedback),
                None if method is None else Merges(method, outer, self._counts),
                self._watch,
            )
            for _ in range(self.streaming.fragments)
        ]

    @property
    def keeps_arrays(self) -> bool:
        return True

    @property
    def begun(self) -> bool:
        """Whether the model is divided into fragments."""
        return all(stream.begun for stream in self._streams)

    def _begin(self, arenas: Sequence[Arena]) -> None:
        """Divides the model into fragments, with the current parameters as anchors. Collective.

        Raises:
            ValueError: on every rank, if the fragments do not fit the parameters.
        """
        plan = agreed_among(
            self.comm,
            "fragments",
            lambda: self._plan_for(arenas),
            lambda made: [repr(names) for names in made],
            by_part=True,
        )
        for stream, fragment in zip(self._streams, self._shared(plan, arenas), strict=True):
            stream.begin(fragment, arenas)

    def _shared(self, plan: Plan, arenas: Sequence[Arena]) -> list[Fragment]:
        """Fragments in memory that workers average in place. Collective."""
        pool = Pool(self.comm, [each for names in plan for each in Fragment.lengths(names, arenas)])
        return [Fragment(names, arenas, pool.allocate) for names in plan]

    def _begin_alone(self, arenas: Sequence[Arena]) -> None:
        for stream, names in zip(self._streams, self._plan_for(arenas), strict=True):
            stream.fragment = Fragment(names, arenas)
        super()._begin_alone(arenas)

    def _plan_for(self, arenas: Sequence[Arena]) -> list[list[str]]:
        """The names in every fragment; all may be frozen."""
        return checked_plan(arenas, self._plan) if arenas else [[] for _ in self._streams]

    def _groups(self, arenas: Sequence[Arena]) -> Sequence[Group]:
        return [stream.group for stream in self._streams]

    def _change(
        self, before: Parameters, now: Parameters, origins: Mapping[Parameter, Parameter]
    ) -> None:
        # Running rounds belong to the former parameters.
        self._land(before.arenas)
        super()._change(before, now, origins)

    def reset(self) -> None:
        for stream in self._streams:
            stream.reset()
        super().reset()

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts one local step; applies results that are due, and starts rounds that are due.

        Like ``ModelAverager.average_parameters``, but workers differ while rounds are running, and
        afterwards because of ``mixing``.

        Returns:
            Whether a round of a fragment has started or ended.
        """
        if self.comm is not NON_MEMBER and not self.begun:
            self.begin(params)
        return super().average_parameters(params, along)

    def _hold(
        self, arenas: Sequence[Arena], group: Communicator, along: Sequence[Companion], step: int
    ) -> bool:
        if self.streaming.of_all(step):
            self._round(arenas, group, along, "round", step)
        for index in self.streaming.arriving(step) if self.streaming.delay else ():
            self._arrive(self._streams[index], arenas, step)
        for index in self.streaming.leaving(step):
            own = along if index == 0 else ()
            self._round(arenas, group, own, "round", step, fragment=index)
        return True

    def _flush(self, arenas: Sequence[Arena], along: Sequence[Companion]) -> None:
        """Waits for all running rounds, and then averages every fragment.

        Its mean is weighted by the samples since its last round started.
        """
        self._land(arenas)
        for index in range(len(self._streams)):
            own = along if index == 0 else ()
            self._round(arenas, self.comm, own, "flush", self.step, fragment=index)

    def _mean(self, copies: Sequence[FlatArrays]) -> None:
        if not self.begun:
            super()._mean(copies)
            return
        for index, stream in enumerate(self._streams):
            names = [name for part in stream.fragment.parts for name in part.names]
            weight = self.comm.weight_of(self._ledger.weight(index, self.step))
            label = f"the mean of fragment {index} after step {self.step}"
            self._average_now(Fragment(names, copies), copies, weight, label)

    def _average_now(
        self,
        fragment: Fragment,
        arenas: Sequence[FlatArrays],
        weight: float | None,
        label: str,
        ready: Callable[[float | None], object] = lambda weight: None,
    ) -> float | None:
        """Sets a fragment to its mean; the anchor does not change. Collective."""
        fragment.take(arenas)
        weight = self._average(self.comm, fragment.parts, weight, label, ready=ready)
        fragment.give(arenas)
        return weight

    def land(self, params: Arenas) -> None:
        """Waits for all running rounds, and applies their results now.

        Not collective, except between ``load_state_dict`` and the first step.
        """
        if not self.begun and any(stream.away for stream in self._streams):
            self.begin(params)
        self._land(self._trained(params))

    def _land(self, arenas: Sequence[Arena]) -> None:
        for stream in self._streams:
            self._arrive(stream, arenas, self.step)

    def _arrive(self, stream: Stream, arenas: Sequence[Arena], step: int) -> None:
        if stream.arrive(arenas, self.mixing):
            self._count_round(arenas, self.comm, "round", step, stream.traffic)

    def be_held(self) -> None:
        for stream in self._streams:
            stream.wait()
        super().be_held()

    def set_off(self) -> None:
        for stream in self._streams:
            stream.set_off()

    def regroup(self, params: Sequence[Arena], change: Change) -> None:
        """Like ``ModelAverager.regroup``; running rounds are canceled as if they had not started.

        The same happens if a worker joins, since it took no part in these rounds.
        """
        for index, stream in enumerate(self._streams):
            if stream.give_up() and stream.samples is not None:
                samples = self._ledger.samples
                samples[index] = stream.samples + (samples[index] or 0)
        if self._parameters is not None and self.begun:
            arenas = self._parameters.arenas
            fragments = [stream.fragment for stream in self._streams]
            if change.grown:
                fragments = self._shared(self._plan_for(arenas), arenas)
            for stream, fragment in zip(self._streams, fragments, strict=True):
                stream.move_to(fragment, arenas)
        super().regroup(params, change)

    def words(self) -> list[str]:
        plan = self._plan if isinstance(self._plan, int) else [list(names) for names in self._plan]
        own = f"fragments {plan!r}, mixing={self.mixing}, keep_progress={self._keeps_progress}"
        return [*super().words(), own]

    def state_dict(self) -> dict[str, Any]:
        """Like ``ModelAverager.state_dict``, with the fragments; waits for running rounds."""
        with ExitStack() as stack:
            for stream in self._streams:
                stack.enter_context(stream.ended())
            return super().state_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Like ``ModelAverager.load_state_dict``; running rounds are discarded."""
        for stream in self._streams:
            stream.finish()
        super().load_state_dict(state_dict)

    def _all_entries(self, use: Use) -> dict[str, Entries]:
        fragments = [stream.entries(use) for stream in self._streams]
        return {**super()._all_entries(use), "fragments": fragments}

    def _shares_state(self) -> bool:
        return self.outer is not None or super()._shares_state()

    def _combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        """Starts the round of a fragment; before streaming begins, averages everything."""
        if due.fragment is None:
            return super()._combine(arenas, due, weight)
        stream, outer, words = self._streams[due.fragment], None, ""
        if due.kind == "round" and self.outer is not None:
            words = self.outer.begin_round()
            outer = self.outer.snapshot()
        label = due.label(words)
        if due.kind == "flush":
            return self._average_now(stream.fragment, arenas, weight, label, due.ready)
        if due.along:
            # Now, since all later communication would wait for the round.
            with due.group.as_one():
                due.ready(weight)
                due.join(weight)
            due.along = []
        stream.samples, due.done = self._ledger.samples[due.fragment], False
        in_background = self.streaming.delay > 0
        stream.leave(
            arenas,
            due,
            outer,
            weight,
            label,
            in_background=in_background,
            keep_progress=self._keeps_progress,
        )
        if not in_background:
            self._arrive(stream, arenas, due.step)
        return weight

    def _follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        if due.fragment is None:
            for index, stream in enumerate(self._streams):
                self._ledger.settle(index, due.step)
                stream.set_anchor(arenas)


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
