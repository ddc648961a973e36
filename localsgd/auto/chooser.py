"""``Chooser``: holds the meetings in which workers measure, and says when the setting changes.

``measuring.py`` finds the costs, and ``stages.py`` decides by them. A measurement changes no
parameter; a run therefore depends only on the settings and their steps.

Every few seconds the workers compare their pace and the times of their rounds. That takes one small
message, which follows a round in the background. If the pace has changed or rounds are late, and
otherwise about twice a minute, they time some steps and review the setting, with probes of the link
if needed. They can only agree on steps, so each meeting turns seconds into steps again.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, astuple, replace
from typing import Any

from localsgd.arrays import Arena
from localsgd.auto.local_numbers import caution
from localsgd.auto.measuring import CLEAR_S, ENOUGH_STEPS, Meter, Times
from localsgd.auto.meetings import LABEL, MOST_STEPS, TIMED_S, Clock, Message, timed_steps
from localsgd.auto.probes import Prober, Size
from localsgd.auto.reasons import comparison
from localsgd.auto.resources import Memory, Room
from localsgd.auto.round_times import RoundTimes, steps_until_timed
from localsgd.auto.rule import (
    Costs,
    Trainee,
    best_gradients,
    best_local,
    choose,
    excess_s,
    rounds_s,
    slow_link,
    wait_s,
)
from localsgd.auto.setting import Setting, can_continue
from localsgd.auto.siblings import Siblings
from localsgd.auto.slow_worker import SLOW, SlowWorker
from localsgd.auto.stages import DOUBT_S, FIRST_MARGIN, Findings, Stage, alternatives, decide
from localsgd.auto.stopwatch import Stopwatch
from localsgd.comm import NON_MEMBER
from localsgd.comm.contract import Communicator
from localsgd.comm.log import log
from localsgd.comm.units import seconds_in_words
from localsgd.engine.rounds import Rounds
from localsgd.store import Entries, Value, count

SLOW_LINK = "LOCALSGD_SLOW_LINK"

# Exact gradients are not even tried if they take this long, and this many times as long as the
# step so far. That may be only its forward pass, a third of it.
_HOPELESS_S = 0.1
_HOPELESS_STEPS = 4
# A first guess is corrected by only the last steps, since the first ones are slow.
_LAPS_OF_GUESS = 12
# A trial ignores its first steps, in which DDP arranges its buckets and memory is new.
_UNTIMED_STEPS = 2
# Reviews are this far apart, or so far that probes take a hundredth of the time.
_INTERVAL_S = 30.0
_INTERVAL_IN_PROBES = 100
# A state has a stage as its entries "chosen" and "provisional", and a doubt in its clock.
_SAVED_STAGES = {
    (False, False): Stage.MEASURING,
    (False, True): Stage.FIRST_GUESS,
    (True, True): Stage.CHECKING,
    (True, False): Stage.SETTLED,
}


def rehearsal(trainee: Trainee, comm: Communicator) -> dict[int, Setting] | None:
    """The settings for a slow link, if the user wants to try a script with them."""
    if os.environ.get(SLOW_LINK, "0") in ("", "0"):
        return None
    # A worker that joins must find the same settings as the others.
    if comm is not NON_MEMBER and not (comm.growable or comm.joining):
        trainee = trainee.among(comm.size, len(comm.topology.hosts))
    if trainee.synchronous:
        return {0: Setting(bits=None if trainee.needs_exact_gradients else 2)}
    return {0: best_local(slow_link(trainee), trainee, 0.1)}


def _steps_of_guess(guess: Setting) -> int:
    """Until its rounds are timed, too, unless a guess that is far off would last long then."""
    steps = steps_until_timed(guess)
    return steps if ENOUGH_STEPS < steps <= MOST_STEPS else ENOUGH_STEPS


class Chooser:
    """Chooses in the first steps, and again if the setting stays unsuitable.

    Attributes:
        next_review: the step after which the workers compare their times.
        guesses_gradients: whether a first guess must not be local, since the safeguards need to see
            a step of the optimizer first.
    """

    def __init__(
        self, comm: Communicator, stopwatch: Stopwatch, trainee: Trainee, waiting: float
    ) -> None:
        self._comm = comm
        self._stopwatch = stopwatch
        self._value_bytes = trainee.value_bytes
        self._waiting = waiting
        self.meter = Meter(comm, stopwatch, trainee, waiting)
        self.stage = Stage.MEASURING
        self.next_review = 2
        self.guesses_gradients = False
        self._has_fallen_back = False
        self._last_findings: Findings | None = None
        # The last step that a review ignores.
        self._untimed_step = 0
        self._clock = Clock()
        self._message: Message | None = None
        self._slow_worker = SlowWorker()
        self._warned: set[str] = set()
        self._size: Size | None = None
        self._arenas: Sequence[Arena] = ()
        # When the current step began, if it is one of the first two of this process.
        self._began_s: float | None = comm.now() - comm.traffic.seconds
        self._looks_again = True
        self._step_factor = 1.0

    @property
    def prober(self) -> Prober:
        return self.meter.prober

    @property
    def has_chosen(self) -> bool:
        """Whether the setting comes from timed steps."""
        return self.stage not in (Stage.MEASURING, Stage.FIRST_GUESS)

    @has_chosen.setter
    def has_chosen(self, saved: bool) -> None:
        self.stage = _SAVED_STAGES[bool(saved), self.is_provisional]

    @property
    def is_provisional(self) -> bool:
        """Whether the next review may correct the setting at once."""
        return self.stage in (Stage.FIRST_GUESS, Stage.CHECKING)

    @is_provisional.setter
    def is_provisional(self, saved: bool) -> None:
        self.stage = _SAVED_STAGES[self.has_chosen, bool(saved)]

    def expect(self, arenas: Sequence[Arena]) -> None:
        """Shows the model before training has begun."""
        self._arenas = arenas
        self._size = Size.of(arenas)
        self.meter.registration.nbytes = self._size.nbytes
        self.prober.is_divided = Room.of(arenas).is_divided

    def follow(self, setting: Setting) -> None:
        """Call it when the rounds of a setting begin."""
        self.meter.round_times = RoundTimes(setting, is_simulated=self._comm.simulated)

    @contextmanager
    def around(self, rounds: Rounds) -> Iterator[None]:
        """A block with the rounds after a step, which are timed, and which a message may follow."""
        with self.meter.round_times.recording(rounds):
            yield
        if self._message is not None:
            self._message.start(self._comm)

    def count(self, step: int) -> None:
        """Records the end of a step, and times the following one if the next review needs it."""
        self.meter.end_step(step)
        if self._looks_again:
            self._began_s = self._computed_s()
        else:
            self._began_s = None
            self._arenas = ()
        self._looks_again = False
        self._stopwatch.start(is_on=self._clock.is_timed)

    # The first guess

    @property
    def looks_ahead(self) -> bool:
        """Whether ``look_ahead`` is due, as once in each of the first two steps of a process."""
        is_known = self._began_s is not None and self._size is not None
        return is_known and len(self._comm.topology.hosts) > 1 and not self._comm.growable

    def describe_step(self, computed_s: float, *, factor: float = 1.0) -> None:
        """Call it before ``look_ahead`` if more is known of the current step.

        Args:
            computed_s: how long it had taken before this chooser was made; 0 if it began later.
            factor: how many times as long as so far the whole step will probably take.
        """
        if computed_s:
            self._began_s = self._computed_s() - computed_s
        self._step_factor = factor

    def look_ahead(self, step: int) -> Setting | None:
        """A setting for the step after this one, if exact gradients are hopeless. Collective."""
        assert self._began_s is not None
        meter = self.meter
        own = [self._computed_s() - self._began_s, self._step_factor, self._size, self._siblings()]
        with self._stopwatch.preparing():
            found = self._comm.collect_ranks(own, label=LABEL)
            computed, factors, sizes, siblings = zip(*found, strict=True)
            meter.siblings = Siblings.of(siblings)
            computed_s = max(1e-6, *computed)
            size = Size(*max(sizes))

            begin_s = self._comm.now()
            costs = replace(meter.exact_costs(size), step_s=computed_s * min(factors))
            exact_s = costs.gradients_s(None, size.nbytes / size.values)
            self._looks_again &= exact_s >= _HOPELESS_S
            if exact_s < max(_HOPELESS_S, _HOPELESS_STEPS * computed_s):
                return None

            meter.costs = meter.with_estimate(costs, size, begin_s)
            findings = self._findings(meter.costs, size, synchronous=self.guesses_gradients)
            best = choose(findings.costs, findings.trainee, self._waiting)
            chosen = self._fitting(best, Setting(), findings, size, self._arenas)
        if chosen is not None:
            self.stage = Stage.FIRST_GUESS
            self._clock = Clock()
            self._last_findings = findings
            self.next_review = step + _steps_of_guess(chosen)
            if chosen.period is None:
                self._plan_trial(step, chosen, findings)
        return chosen

    def end_look(self) -> None:
        """Records that all ranks have completed ``look_ahead`` in this step."""
        self._began_s = None

    def _computed_s(self) -> float:
        """A clock that stands still while this rank communicates; it waits for the device."""
        self._stopwatch.timeline.read()
        return self._comm.computed() - self._comm.traffic.seconds

    # Meetings

    @property
    def awaits_message(self) -> bool:
        """Whether the next meeting only reads times that have traveled in the background."""
        return self._message is not None

    def review(
        self,
        step: int,
        current: Setting,
        arenas: Sequence[Arena],
        *,
        has_round: bool = False,
        may_fail: bool = False,
        has_fallen_back: bool = False,
    ) -> Setting | None:
        """The setting from now on; None unless this is the first choice or a change. Collective.

        Args:
            has_round: whether one starts after this step, which a message can follow.
            may_fail: whether workers may be lost.
            has_fallen_back: whether local steps have ended for good.
        """
        self._has_fallen_back = has_fallen_back
        message, self._message = self._message, None
        if message is None:
            siblings = self._siblings() if self._clock.is_timed else self.meter.siblings
            most_laps = _LAPS_OF_GUESS if self.stage is Stage.FIRST_GUESS else MOST_STEPS
            most_laps = min(most_laps, step - self._untimed_step)
            message = Message(self.meter.own_times(step, arenas, siblings, most_laps))
            # After a loss, only some workers might have a message that went in the background.
            if has_round and not (self._clock.is_timed or self._comm.growable or may_fail):
                costs = self.meter.costs
                latency = costs.latency_s / costs.step_s if costs else 0.0
                self._message = message
                self.next_review = step + 1 + int(2 * latency)
                return None
        with self._stopwatch.paused():
            times = self.meter.times_of(message.of_ranks(self._comm))
            plain = replace(current, continues=False, equalizes=False)
            chosen = self._meet(step, plain, times, arenas)
        self._stopwatch.start(is_on=self._clock.is_timed)
        if chosen is not None and can_continue(current, chosen) and not may_fail:
            return replace(chosen, continues=True)
        return chosen

    def _meet(
        self, step: int, current: Setting, times: Times, arenas: Sequence[Arena]
    ) -> Setting | None:
        """Plans the next meeting, and reviews the setting if steps were timed for that."""
        self._clock = self._clock.after(times.seconds, times.busy_s, times.steps)
        is_late = self._are_rounds_late(current, times)
        if not self._clock.is_timed:
            clock = replace(self._clock, left_s=0.0) if is_late else self._clock
            pace_s = times.seconds / times.steps if times.steps else clock.pace_s
            self._plan(step, clock.at_pace(pace_s), current)
            return None
        costs = self._costs(current, times) if times.laps.count else None
        if costs is None:
            self.next_review = step + max(1, times.laps.count)
            return None

        self._stopwatch.clear()
        are_first_steps = self.is_provisional or not self.has_chosen
        warning = self._slow_worker.warning(times.laps, are_first_steps=are_first_steps)
        if not times.is_by_speed:
            self._warn_once("slow worker", warning)
        findings = replace(self._findings_of_review(step, costs, times), is_late=is_late)
        self.meter.costs = costs
        self._last_findings = findings

        before = self.stage
        self.stage, wanted = decide(before, current, findings)
        chosen = self._fitting(wanted, current, findings, times.size, arenas) or current
        if chosen == current != wanted:
            self.stage = Stage.SETTLED
        self._plan_after_review(step, current, chosen, findings, times)
        if self._comm.rank == self._comm.part == 0:
            log.debug(
                f"review after step {step}, of {times.laps} and {times.size}: {findings.costs}. "
                f"From {before.value} to {self.stage.value}, with {chosen}"
            )
        if not self.is_provisional:
            trainee = findings.trainee
            self._warn_once("caution", caution(chosen, trainee.workers, trainee.momentum))
        is_first = before is Stage.MEASURING and chosen == wanted
        return chosen if is_first or chosen != current else None

    def _costs(self, current: Setting, times: Times) -> Costs | None:
        """None if it is too early for a first choice. Collective."""
        if self.stage is Stage.MEASURING or (self.meter.costs is None and not self.has_chosen):
            return self.meter.first_costs(times, current)
        # Steps that were not timed before the first choice may have waited for the compiler.
        clock = self._clock if self.has_chosen else Clock()
        return self.meter.later_costs(times, current, clock, probes=not self.is_provisional)

    def _findings(self, costs: Costs, size: Size, *, synchronous: bool = False) -> Findings:
        trainee = self.meter.trainee_of(size)
        if synchronous or self._has_fallen_back:
            trainee = replace(trainee, synchronous=True)
        return Findings(costs.times(self.meter.load(size)), trainee, self._waiting)

    def gradients_instead(self, step: int) -> Setting:
        """The best gradients by the last review, for a fall-back after this step. Collective."""
        costs = self.meter.costs
        self._message = None
        self.stage = Stage.CHECKING
        if costs is None or self._size is None:
            # Nothing was measured since a state was loaded.
            self._clock = Clock()
            self.next_review = step + ENOUGH_STEPS
            self._untimed_step = step + _UNTIMED_STEPS
            return Setting(bits=2 if len(self._comm.topology.hosts) > 1 else None)
        size = Size(*max(self._comm.collect_ranks(self._size, label=LABEL)))
        findings = self._last_findings = self._findings(costs, size, synchronous=True)
        chosen = best_gradients(findings.costs, findings.trainee, self._waiting)
        self._plan_trial(step, chosen, findings)
        return chosen

    def _plan_trial(self, step: int, setting: Setting, findings: Findings) -> None:
        """Synchronous steps show their whole cost at once."""
        pace_s = findings.costs.step_s + wait_s(setting, findings.costs, findings.trainee)
        self._untimed_step = step + (_UNTIMED_STEPS if setting.bits else 0)
        self.next_review = self._untimed_step + timed_steps(TIMED_S, pace_s)
        self._clock = Clock()

    def _findings_of_review(self, step: int, costs: Costs, times: Times) -> Findings:
        laps = times.laps
        before = self.meter.costs
        is_shorter = before is not None and FIRST_MARGIN * costs.step_s < before.step_s
        are_unlike = laps.slowdown >= SLOW
        doubt_s = self._clock.doubt_s or 0.0
        # Workers that hardly compute need not wait for a second review.
        if laps.wait_s > laps.step_s:
            doubt_s = max(doubt_s, laps.count * laps.pace_s + self.meter.probes_s)
        return replace(
            self._findings(costs, times.size),
            doubt_s=doubt_s,
            are_unlike=are_unlike,
            # The limits of a sampler may keep workers unlike for good.
            is_balancing=times.is_by_speed and step < MOST_STEPS and (are_unlike or is_shorter),
            is_rebalanced=times.is_by_speed and is_shorter,
        )

    def _are_rounds_late(self, current: Setting, times: Times) -> bool:
        """Adds these steps to the debt; returns whether it is as large as the cost of a switch."""
        if self.meter.costs is None or not current.period:
            return False
        costs = self.meter.with_rounds(self.meter.costs, times)
        trainee = self.meter.trainee_of(times.size)
        debt_s = self._clock.debt_s + times.steps * excess_s(current, costs, trainee, self._waiting)
        self._clock = replace(self._clock, debt_s=max(0.0, debt_s))
        return debt_s > max(CLEAR_S / 2, rounds_s(current, costs, trainee))

    def _fitting(
        self,
        wanted: Setting,
        current: Setting,
        findings: Findings,
        size: Size,
        arenas: Sequence[Arena],
    ) -> Setting | None:
        """The setting, or the first alternative for which all hosts have the memory. Collective.

        Its loops start to compile. If local steps do not fit, a warning says why.
        """
        if wanted == current:
            return wanted
        memory = Memory(self._comm, size, Room.of(arenas), current)
        fitting = (it for it in alternatives(wanted, findings) if memory.lack([it]) is None)
        chosen = next(fitting, None)
        if chosen is None or (wanted.period and not chosen.period):
            lack = memory.lack([wanted])
            words = (chosen or current).in_words
            self._warn_once("memory", f"workers continue with {words}, since {lack}")
        if chosen is not None:
            self.prober.prepare_for(chosen, size)
        return chosen

    def _plan_after_review(
        self, step: int, current: Setting, chosen: Setting, findings: Findings, times: Times
    ) -> None:
        step_s = findings.costs.step_s
        if self.is_provisional and chosen.period is None:
            self._plan_trial(step, chosen, findings)
            return
        if self.is_provisional:
            self.next_review = step + MOST_STEPS
            self._clock = Clock()
            return
        pause_s = self.meter.probes_s + self._stall_s(chosen)
        clock = Clock(pace_s=step_s, left_s=max(_INTERVAL_S, _INTERVAL_IN_PROBES * pause_s))
        if chosen == current:
            clock = replace(clock, pace_s=step_s + times.laps.pace_s - times.laps.step_s)
        # A debt that was due, and has changed nothing, would only cause one review after another.
        if chosen == current and findings.waits_too_long(current) and not findings.is_late:
            clock = replace(clock, debt_s=self._clock.debt_s)
        if self.stage is Stage.DOUBTING:
            doubt_s = self._clock.doubt_s or 0.0
            clock = replace(clock, doubt_s=doubt_s, left_s=DOUBT_S - doubt_s)
        self._plan(step, clock, chosen)

    def _plan(self, step: int, clock: Clock, setting: Setting) -> None:
        latency_s = 0.0 if self.meter.costs is None else self.meter.costs.latency_s
        self._clock, steps = clock.planned(latency_s + self._stall_s(setting))
        self.next_review = step + steps

    def _stall_s(self, setting: Setting) -> float:
        """How long a meeting may wait for a round of another optimizer."""
        if self.meter.costs is None or not self.meter.siblings.nbytes:
            return 0.0
        return setting.delay * self.meter.costs.step_s

    def _siblings(self) -> Siblings:
        return self.meter.registration.siblings(with_new=not self.has_chosen)

    # Messages

    def report(self, step: int, setting: Setting, line: str) -> None:
        """Logs the reason for a choice, and the line that repeats the run."""
        costs = self.meter.costs
        assert costs is not None
        step_takes = seconds_in_words(costs.step_s)
        waits = seconds_in_words(costs.gradients_s(None, self._value_bytes))
        if self._comm.rank == self._comm.part == 0:
            log.info(
                f"a step takes {step_takes}, and would wait {waits} for exact gradients, so from "
                f"step {step + 1} on workers use {setting.in_words}. To repeat this run:\n  {line}"
            )
            if self._last_findings is not None and (setting.bits or setting.period):
                log.info(comparison(setting, self._last_findings))
        self._warn_once("network", self.prober.advice)

    def _warn_once(self, topic: str, message: str | None) -> None:
        if message is not None and topic not in self._warned:
            self._warned.add(topic)
            if self._comm.rank == self._comm.part == 0:
                log.warning(message)

    # The state

    def entries(self) -> Entries:
        """The entries of the state; one that was saved with given settings has none."""
        return {
            "next": Value(self, "next_review", count, missing=0),
            "chosen": Value(self, "has_chosen", missing=True),
            "provisional": Value(self, "is_provisional", missing=False),
            "costs": Value(self, "_saved_costs", missing=None),
            "probes": Value(self.meter, "probes_s", missing=0.0),
            "clock": Value(self, "_saved_clock", missing={}),
            "correction": Value(self.meter, "correction", missing=1.0),
        }

    def resume(self, step: int) -> None:
        """Plans a review soon after a state was loaded, since the link may be another."""
        self.meter.forget()
        self._untimed_step = 0
        self._clock = Clock()
        self._message = None
        if self.has_chosen:
            self.stage = Stage.SETTLED
        self.next_review = min(self.next_review, step + ENOUGH_STEPS)

    @property
    def _saved_costs(self) -> list[Any] | None:
        return None if self.meter.costs is None else [*astuple(self.meter.costs)]

    @_saved_costs.setter
    def _saved_costs(self, saved: Sequence[Any] | None) -> None:
        self.meter.costs = None if saved is None else Costs(*saved)

    @property
    def _saved_clock(self) -> dict[str, Any]:
        return asdict(self._clock)

    @_saved_clock.setter
    def _saved_clock(self, saved: dict[str, Any]) -> None:
        self._clock = Clock(**saved)
        if self._clock.doubt_s is not None:
            self.stage = Stage.DOUBTING
