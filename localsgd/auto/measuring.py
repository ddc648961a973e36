"""``Meter``: finds out what steps, gradients and rounds cost. It decides nothing.

All ranks compute their figures from the same collected times, so they get the same ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from localsgd.arrays import Arena
from localsgd.auto.meetings import LABEL, MOST_STEPS, Clock
from localsgd.auto.probes import Prober, Size
from localsgd.auto.round_times import RoundTimes
from localsgd.auto.rule import Costs, Trainee
from localsgd.auto.setting import Setting
from localsgd.auto.siblings import Registration, Siblings
from localsgd.auto.stages import FIRST_MARGIN
from localsgd.auto.stopwatch import Laps, Stopwatch
from localsgd.comm.contract import Communicator
from localsgd.comm.cores import thread_count
from localsgd.comm.reduction.fused import LARGE_MODEL
from localsgd.data.feed import own_feed

# So many steps, or a wait that is this long, are no noise.
ENOUGH_STEPS = 8
CLEAR_S = 1.0
# See ``Costs.reserve``; simulated rounds need none.
_RESERVE = 0.3
# See ``Costs.overlap``: at best it is the whole backward pass.
_OVERLAP = 2 / 3
# First steps that wait for more than this many times what a probe predicts are not believed.
_MOST_CORRECTION = 4
# With those of compression, probes take about this many times as long as the exact ones.
_ALL_PROBES = 3


@dataclass(frozen=True)
class Times:
    """What the ranks have told each other in a meeting.

    Attributes:
        laps: the timed steps.
        steps, seconds, busy_s: all steps since the last meeting, and their time with and without
            waits.
        is_by_speed: whether a sampler divides the batches by the workers' speeds.
        rounds: each rank's summary of its ``RoundTimes``.
    """

    laps: Laps
    size: Size
    steps: int
    seconds: float
    busy_s: float
    is_by_speed: bool
    rounds: Sequence[Any]


class Meter:
    """The measurements of one optimizer.

    Attributes:
        costs: those of the last review; None before it.
        probes_s: the time that the last probes took.
        correction: the wait for exact gradients, relative to what a probe predicts. It is below 1
            if they are sent during the backward pass.
        siblings: the other optimizers that share the link.
    """

    def __init__(
        self, comm: Communicator, stopwatch: Stopwatch, trainee: Trainee, waiting: float
    ) -> None:
        self._comm = comm
        self._stopwatch = stopwatch
        self._trainee = trainee
        self._waiting = waiting
        self.prober = Prober(comm)
        self.registration = Registration(comm, trainee.inner)
        self.round_times = RoundTimes(Setting(), is_simulated=False)
        self.siblings = Siblings()
        self.costs: Costs | None = None
        self.probes_s = 0.0
        self.correction = 1.0
        # The step and the times of this process's last meeting, or of its first step.
        self._mark: tuple[int, float, float] | None = None

    def end_step(self, step: int) -> None:
        self._stopwatch.stop(step)
        self.registration.count_step()
        if self._mark is None:
            self._mark = self._marked(step)

    def forget(self) -> None:
        """Discards what was measured, since the link may now be another."""
        self._stopwatch.clear()
        self._mark = None
        self.costs = None

    def own_times(
        self, step: int, arenas: Sequence[Arena], siblings: Siblings, most_laps: int
    ) -> list[Any]:
        """What this rank tells the others; its spans of time begin again."""
        now = self._marked(step)
        span = [round(max(0, a - b), 6) for a, b in zip(now, self._mark or now, strict=True)]
        self._mark = now
        laps = [lap for lap in self._stopwatch.laps.items() if 0 <= step - lap[0] < most_laps]
        is_by_speed = bool(own_feed().clock())
        return [laps, Size.of(arenas), span, siblings, is_by_speed, self.round_times.summary()]

    def times_of(self, ranks: Sequence[Sequence[Any]]) -> Times:
        """Combines the ``own_times`` of all ranks."""
        laps, sizes, spans, siblings, by_speed, rounds = zip(*ranks, strict=True)
        self.siblings = Siblings.of(siblings)
        steps, seconds, busy_s = map(max, zip(*spans, strict=True))
        size = Size(*max(sizes))
        return Times(
            Laps.of([*map(dict, laps)]), size, steps, seconds, busy_s, any(by_speed), rounds
        )

    def first_costs(self, times: Times, current: Setting) -> Costs | None:
        """The costs by the first steps and probes; None if the steps are too few. Collective."""
        laps = times.laps
        is_long = laps.count >= ENOUGH_STEPS and laps.count * (laps.step_s + laps.wait_s) >= CLEAR_S
        is_early = not is_long and laps.count < MOST_STEPS
        # Few steps give noisy times, so they and the probe must both show that the link is slow.
        if is_early and laps.count * laps.wait_s < CLEAR_S:
            return None
        costs = self.later_costs(times, current, Clock(), probes=True)
        return None if is_early and costs.averages > _MOST_CORRECTION else costs

    def later_costs(self, times: Times, current: Setting, clock: Clock, *, probes: bool) -> Costs:
        """The costs by the timed steps and rounds. Collective.

        Args:
            probes: whether to probe the link even if an earlier probe is known.
        """
        laps = times.laps
        # The timed steps may lie between the pauses of a data loader.
        usual_s = clock.total_s / clock.steps if clock.steps > 2 * laps.count else 0.0
        step_s = max(laps.step_s, usual_s)
        if current == Setting():
            return self._of_exact_steps(step_s, laps.wait_s, times.size)
        costs = self.costs
        if probes or costs is None:
            begin_s = self._comm.now()
            costs = self.with_compression(self.exact_costs(times.size), times.size, begin_s)
            costs = replace(costs, averages=self.correction)
        # Probes miss what the codec takes from the pass, and that the last gradients come at once.
        waits = self._earlier_waits(costs, step_s, is_probed=probes)
        if current.period is None and current.bits is not None:
            waits[current.bits] = max(laps.wait_s, 1e-9)
        # From local steps, a trial is expensive, so gradients must be better without any overlap.
        overlap = 0.0 if current.period else _OVERLAP
        costs = replace(costs, step_s=step_s, overlap=overlap).with_waits(waits)
        return self.with_rounds(costs, times)

    def _earlier_waits(self, costs: Costs, step_s: float, *, is_probed: bool) -> dict[int, float]:
        """Those of trials, unless link or steps have changed since the last review."""
        before = self.costs
        if before is None:
            return {}
        pairs = (before.exact_s, costs.exact_s), (before.step_s, step_s)
        has_changed = is_probed and any(max(pair) > FIRST_MARGIN * min(pair) for pair in pairs)
        return {} if has_changed else before.waits

    def _of_exact_steps(self, step_s: float, wait_s: float, size: Size) -> Costs:
        """The link is probed only if they wait too long. Collective."""
        if wait_s <= self._waiting * step_s:
            self.probes_s = 0.0
            return Costs(step_s, wait_s / self.load(size))
        begin_s = self._comm.now()
        costs = self.with_compression(self.exact_costs(size), size, begin_s)
        predicted_s = self.load(size) * costs.gradients_s(None, size.nbytes / size.values)
        self.correction = wait_s / max(1e-9, predicted_s)
        waits = self._earlier_waits(costs, step_s, is_probed=True)
        return replace(costs, step_s=step_s, averages=self.correction).with_waits(waits)

    def exact_costs(self, size: Size) -> Costs:
        """Probes all that is sent exactly. Collective."""
        with self._stopwatch.preparing():
            return replace(self.prober.exact(size), overlap=_OVERLAP)

    def with_compression(self, costs: Costs, size: Size, begin_s: float) -> Costs:
        """Ends probes that began at this time with those of compression. Collective."""
        with self._stopwatch.preparing():
            costs = self.prober.with_compression(costs, size)
            own_s = self._comm.now() - begin_s - self.prober.compiling_s
            self.probes_s = max(self._comm.collect_ranks(own_s, label=LABEL))
        return self._with_reserve(costs)

    def with_estimate(self, costs: Costs, size: Size, begin_s: float) -> Costs:
        """As ``with_compression``, but estimates it for all but tiny models. Collective.

        A probe of it would delay the first step by seconds, and real rounds are timed soon.
        """
        # The estimate is that of compiled loops, without headers and short blocks.
        if size.values < LARGE_MODEL:
            return self.with_compression(costs, size, begin_s)
        own = [self._comm.now() - begin_s, thread_count()]
        seconds, threads = zip(*self._comm.collect_ranks(own, label=LABEL), strict=True)
        self.probes_s = _ALL_PROBES * max(seconds)
        return self._with_reserve(self.prober.with_estimate(costs, size, min(threads)))

    def _with_reserve(self, costs: Costs) -> Costs:
        return replace(costs, reserve=0.0 if self._comm.simulated else _RESERVE)

    def with_rounds(self, costs: Costs, times: Times) -> Costs:
        """Corrects costs by the real rounds, unless those of other optimizers share the link."""
        if self.siblings.nbytes:
            return costs
        return self.round_times.corrected(costs, self.trainee_of(times.size), times.rounds)

    def load(self, size: Size) -> float:
        """The bytes of all optimizers that share the link, relative to those of this one."""
        return 1 + self.siblings.nbytes / size.nbytes

    def trainee_of(self, size: Size) -> Trainee:
        trainee = self._trainee.among(self._comm.size, len(self._comm.topology.hosts))
        # Outer momentum makes two players circle.
        inner = "other" if self.siblings.is_game else trainee.inner
        value_bytes = size.nbytes / size.values
        largest = size.largest / size.values
        return replace(
            trainee,
            inner=inner,
            value_bytes=value_bytes,
            largest=largest,
            exact_share=size.exact / size.values,
        )

    def _marked(self, step: int) -> tuple[int, float, float]:
        totals = self._stopwatch.timeline.read()
        return step, totals.usual_s, totals.busy_s
