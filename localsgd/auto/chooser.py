"""``Chooser``: measures now and then, and says when training should change its setting.

All ranks compute the choice from the same collected times, so they choose alike. A measurement
changes no parameter; a run therefore depends only on the settings and their steps.

Every few seconds the workers compare their pace and the times of their rounds. That takes one small
message, which follows a round in the background. If the pace has changed or rounds are late, and
otherwise about twice a minute, they time some steps and review the setting, with probes of the link
if needed. They can only agree on steps, so each meeting turns seconds into steps again.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, astuple, replace
from statistics import median_low
from typing import Any

from localsgd.arrays import Arena
from localsgd.auto.meetings import LABEL, Clock, Message
from localsgd.auto.probes import Prober, Size
from localsgd.auto.resources import Room, lack_of_memory
from localsgd.auto.round_times import RoundTimes
from localsgd.auto.rule import (
    Costs,
    Trainee,
    caution,
    choose,
    excess_s,
    rounds_s,
    slow_link,
    still_suits,
)
from localsgd.auto.setting import Setting
from localsgd.auto.siblings import Registration, Siblings
from localsgd.auto.stopwatch import Laps, Stopwatch
from localsgd.comm import NON_MEMBER
from localsgd.comm.contract import Communicator
from localsgd.comm.log import log
from localsgd.comm.units import seconds_in_words
from localsgd.data.feed import own_feed
from localsgd.engine.rounds import Rounds
from localsgd.store import Entries, Value, count

SLOW_LINK = "LOCALSGD_SLOW_LINK"

# A review times this many steps, or fewer long ones. The first step of a job is never timed.
_MOST_STEPS, _ENOUGH_STEPS, _TIMED_S = 32, 8, 4.0
# Waiting this long is no noise.
_CLEAR_S = 1.0
# Exact gradients are not even tried if they take this long, and this many times as long as the
# step so far. That may be only its forward pass, a third of it.
_HOPELESS_S, _HOPELESS_STEPS = 0.1, 4
# Workers compare their pace this often, or so that it takes a fiftieth of the time.
_GLANCE_S, _GLANCE_IN_LATENCIES = 2.0, 50
# The factor by which the pace must change for a review.
_PACE_MARGIN = 1.5
# Other reviews are this far apart, or so far that probes take a hundredth of the time.
_INTERVAL_S, _INTERVAL_IN_PROBES = 30.0, 100
# How long a setting must stay unsuitable before it changes.
_DOUBT_S = 10.0
# By what factor it must be off. The first steps are slower than later ones, so a first choice is
# checked soon, and with a smaller margin.
_FIRST_MARGIN, _MARGIN = 1.3, 2.0
# A switch takes seconds and loses the outer momentum. So local steps that wait little enough only
# change to a setting whose period, or whose severity, is lower by more than these factors.
_PERIOD_GAIN, _SEVERITY_GAIN = 1.25, 1.5
# See ``Costs.reserve``; simulated rounds need none.
_RESERVE = 0.3
# A worker is named if its steps take this many times as long as the others': in two reviews in a
# row, or in one.
_SLOW_WORKER, _VERY_SLOW_WORKER = 1.3, 2.0


def rehearsal(trainee: Trainee, comm: Communicator) -> dict[int, Setting] | None:
    """The settings for a slow link, if the user wants to try a script with them."""
    if os.environ.get(SLOW_LINK, "0") in ("", "0"):
        return None
    # A worker that joins must find the same settings as the others.
    if comm is not NON_MEMBER and not (comm.growable or comm.joining):
        trainee = trainee.among(comm.size, len(comm.topology.hosts))
    return {0: choose(slow_link(trainee), trainee, 0.1)}


def _gains_little(current: Setting, best: Setting) -> bool:
    """Whether local steps need not change to a setting that is milder."""
    if not (current.period and best.period) or (current.outer_momentum and not best.outer_momentum):
        return False
    is_near = current.period <= _PERIOD_GAIN * best.period
    return is_near and current.severity <= _SEVERITY_GAIN * best.severity


class Chooser:
    """Chooses in the first steps, and again if the setting stays unsuitable.

    Attributes:
        next_review: the step after which the workers compare their times.
        has_chosen: whether the first choice was made.
        is_provisional: whether the next review may correct it at once.
        probes_s: the time that the last probes took.
        costs: those of the last review; None before it.
        correction: the wait for exact gradients, relative to what a probe predicts. It is below 1
            if they are sent during the backward pass.
    """

    _size: Size | None = None
    _room = Room()
    _has_cautioned = _has_named_lack = False
    # Whether a sampler divides the batches by the workers' speeds.
    _is_by_speed = False
    _slow_rank: int | None = None
    # How long a meeting may wait for a round of another optimizer.
    _stall_s = 0.0
    _message: Message | None = None
    _round_times = RoundTimes(Setting(), is_simulated=False)

    def __init__(
        self, comm: Communicator, stopwatch: Stopwatch, trainee: Trainee, waiting: float
    ) -> None:
        self._comm, self._stopwatch = comm, stopwatch
        self._trainee, self._waiting, self.prober = trainee, waiting, Prober(comm)
        self.next_review, self.correction, self.probes_s = 2, 1.0, 0.0
        self.has_chosen = self.is_provisional = self._has_named_slow_worker = False
        self.costs: Costs | None = None
        self._clock, self._siblings = Clock(), Siblings()
        self._registration = Registration(comm, trainee.inner)
        # Of this process: the step and the times of the last meeting, or of the first step; and the
        # time at which the current step began, while it looks ahead.
        self._mark: tuple[int, float, float] | None = None
        self._began_s: float | None = comm.now() - comm.traffic.seconds
        self._looks_again = True

    def expect(self, arenas: Sequence[Arena]) -> None:
        """Shows the model before training has begun."""
        self._size = Size.of(arenas)
        self._registration.nbytes, self._room = self._size.nbytes, Room.of(arenas)
        self.prober.is_divided = self._room.is_divided

    def follow(self, setting: Setting) -> None:
        """Call it when the rounds of a setting begin."""
        self._round_times = RoundTimes(setting, is_simulated=self._comm.simulated)

    @property
    def awaits_message(self) -> bool:
        """Whether the next meeting only reads times that have traveled in the background."""
        return self._message is not None

    @contextmanager
    def around(self, rounds: Rounds) -> Iterator[None]:
        """A block with the rounds after a step, which are timed, and which a message may follow."""
        with self._round_times.recording(rounds):
            yield
        if self._message is not None:
            self._message.start(self._comm)

    def add_to_step(self, seconds: float) -> None:
        """Before ``look_ahead``, adds computation that came before this chooser was made."""
        assert self._began_s is not None
        self._began_s -= seconds

    def entries(self) -> Entries:
        """The entries of the state; one that was saved with given settings has none."""
        return {
            "next": Value(self, "next_review", count, missing=0),
            "chosen": Value(self, "has_chosen", missing=True),
            "provisional": Value(self, "is_provisional", missing=False),
            "costs": Value(self, "_saved_costs", missing=None),
            "probes": Value(self, "probes_s", missing=0.0),
            "clock": Value(self, "_saved_clock", missing={}),
            "correction": Value(self, "correction", missing=1.0),
        }

    def resume(self, step: int) -> None:
        """Plans a review soon after a state was loaded, since the link may be another."""
        self._stopwatch.clear()
        self._mark, self._clock, self.costs, self._message = None, Clock(), None, None
        self.is_provisional &= not self.has_chosen
        self.next_review = min(self.next_review, step + _ENOUGH_STEPS)

    def count(self, step: int) -> None:
        """Records the end of a step, and times the following one if the next review needs it."""
        self._stopwatch.stop(step)
        self._registration.count_step()
        if self._mark is None:
            self._mark = self._marked(step)
        self._began_s = self._computed_s() if self._looks_again else None
        self._looks_again = False
        self._stopwatch.start(is_on=self._clock.is_timed)

    @property
    def looks_ahead(self) -> bool:
        """Whether ``look_ahead`` is due, as once in each of the first two steps of a process."""
        is_known = self._began_s is not None and self._size is not None
        return is_known and len(self._comm.topology.hosts) > 1 and not self._comm.growable

    def look_ahead(self, step: int) -> Setting | None:
        """A setting for the step after this one, if exact gradients are hopeless. Collective."""
        assert self._began_s is not None
        self._stopwatch.synchronize()
        own = [self._computed_s() - self._began_s, self._size, self._own_siblings()]
        with self._stopwatch.paused():
            times, sizes, others = zip(*self._comm.collect_ranks(own, label=LABEL), strict=True)
            self._siblings = Siblings.of(others)
            step_s, size = max(1e-6, *times), Size(*max(sizes))
            begin_s = self._comm.now()
            costs = replace(self.prober.exact(size), step_s=step_s)
            wait_s = costs.gradients_s(None, size.nbytes / size.values)
            self._looks_again &= wait_s >= _HOPELESS_S
            if wait_s < max(_HOPELESS_S, _HOPELESS_STEPS * step_s):
                return None
            self.costs = self._compressed(costs, size, begin_s)
            costs = self.costs.times(self._load(size))
            chosen = choose(costs, self._trainee_of(size), self._waiting)
            if not self.fits(chosen, Setting(), size, self._room):
                return None
        # The time of the step is a guess, so the first choice is still to come.
        self.has_chosen, self.is_provisional, self._clock = False, True, Clock()
        self.next_review = step + _ENOUGH_STEPS
        return chosen

    def _own_siblings(self) -> Siblings:
        return self._registration.siblings(with_new=not self.has_chosen)

    def _load(self, size: Size) -> float:
        """The bytes of all optimizers that share the link, relative to those of this one."""
        return 1 + self._siblings.nbytes / size.nbytes

    def _marked(self, step: int) -> tuple[int, float, float]:
        return step, self._stopwatch.clock_s, self._stopwatch.busy_s

    def _computed_s(self) -> float:
        """A clock that stands still while this rank communicates."""
        return self._comm.computed() - self._comm.traffic.seconds

    def end_look(self) -> None:
        """Records that all ranks have completed ``look_ahead`` in this step."""
        self._began_s = None

    def review(
        self, step: int, current: Setting, arenas: Sequence[Arena], has_round: bool = False
    ) -> Setting | None:
        """The setting from now on; None unless this is the first choice or a change. Collective.

        Args:
            has_round: whether one starts after this step, which a message can follow.
        """
        message, self._message, chosen = self._message, None, None
        if message is None:
            message = Message(self._own_times(step, arenas))
            if has_round and not (self._clock.is_timed or self._comm.growable):
                latency = self.costs.latency_s / self.costs.step_s if self.costs else 0.0
                self._message, self.next_review = message, step + 1 + int(2 * latency)
                return None
        with self._stopwatch.paused():
            of_ranks = message.of_ranks(self._comm)
        timed, sizes, spans, others, by_speed, rounds = zip(*of_ranks, strict=True)
        laps, size = Laps.of([*map(dict, timed)]), Size(*max(sizes))
        steps, seconds, busy_s = map(max, zip(*spans, strict=True))
        self._siblings, self._is_by_speed = Siblings.of(others), any(by_speed)
        self._clock = self._clock.after(seconds, busy_s, steps)
        is_late = self._are_rounds_late(current, size, rounds, steps)
        with self._stopwatch.paused():
            if not self._clock.is_timed:
                self._glance(step, seconds / steps if steps else self._clock.pace_s, is_late)
            elif laps.count and (costs := self._measured(laps, size, current)) is not None:
                self._name_slow_worker(laps)
                costs = self._corrected(costs, size, rounds)
                chosen = self._decide(step, current, costs, size, laps, is_late=is_late)
                self._stopwatch.clear()
            else:
                self.next_review = step + max(1, laps.count)
        self._stopwatch.start(is_on=self._clock.is_timed)
        return chosen

    def _corrected(self, costs: Costs, size: Size, rounds: Sequence[Any]) -> Costs:
        """The times of rounds say nothing if those of other optimizers share the link."""
        if self._siblings.nbytes:
            return costs
        return self._round_times.corrected(costs, self._trainee_of(size), rounds)

    def _are_rounds_late(
        self, current: Setting, size: Size, rounds: Sequence[Any], steps: int
    ) -> bool:
        """Adds these steps to the debt; returns whether it is as large as the cost of a switch."""
        if self.costs is None or not current.period:
            return False
        costs, trainee = self._corrected(self.costs, size, rounds), self._trainee_of(size)
        debt_s = self._clock.debt_s + steps * excess_s(current, costs, trainee, self._waiting)
        self._clock = replace(self._clock, debt_s=max(0.0, debt_s))
        return debt_s > max(_CLEAR_S / 2, rounds_s(current, costs, trainee))

    def fits(self, chosen: Setting, current: Setting, size: Size, room: Room) -> bool:
        """Whether all hosts have the memory to switch; warns once if not. Collective.

        If they have, the loops of the setting start to compile.
        """
        if chosen == current:
            return True
        lack = lack_of_memory(self._comm, [chosen], size, room, current)
        if lack is not None and not self._has_named_lack:
            self._has_named_lack = True
            self._warn(f"workers continue with {current.in_words}, since {lack}")
        if lack is None:
            self.prober.prepare_for(chosen, size)
        return lack is None

    def _glance(self, step: int, pace_s: float, is_late: bool) -> None:
        """Plans the next meeting, which is a review if the pace has changed or one is due."""
        clock = replace(self._clock, left_s=0.0) if is_late else self._clock
        if not clock.pace_s / _PACE_MARGIN <= pace_s <= clock.pace_s * _PACE_MARGIN:
            clock = replace(clock, pace_s=pace_s, left_s=0.0, total_s=0.0, steps=0)
        self._plan(step, clock)

    def _plan(self, step: int, clock: Clock) -> None:
        pace_s = max(1e-6, clock.pace_s)
        self._clock = replace(clock, is_timed=clock.left_s <= _TIMED_S)
        if self._clock.is_timed:
            steps = min(_MOST_STEPS, max(2, math.ceil(_TIMED_S / pace_s)))
        else:
            latency_s = 0.0 if self.costs is None else self.costs.latency_s
            meeting_s = latency_s + self._stall_s
            seconds = min(max(_GLANCE_S, _GLANCE_IN_LATENCIES * meeting_s), clock.left_s)
            steps = math.ceil(seconds / pace_s)
        self.next_review = step + steps

    def _decide(
        self, step: int, current: Setting, costs: Costs, size: Size, laps: Laps, *, is_late: bool
    ) -> Setting | None:
        """The setting by these costs, if it is the first or a change; plans the next meeting."""
        is_shorter = self.costs is not None and _FIRST_MARGIN * costs.step_s < self.costs.step_s
        self.costs, clock, trainee = costs, self._clock, self._trainee_of(size)
        costs = costs.times(self._load(size))
        is_first = not self.has_chosen and not self.is_provisional
        margin = _FIRST_MARGIN if self.is_provisional else _MARGIN
        suits = not is_first and still_suits(current, costs, trainee, self._waiting, margin)
        best = choose(costs, trainee, self._waiting)
        waits_long = bool(current.period) and excess_s(current, costs, trainee, self._waiting) > 0
        is_late = (is_late or self.is_provisional) and waits_long and best != current
        suits = not is_late and (suits or (_gains_little(current, best) and not waits_long))
        # A choice that was made before the sampler had shortened the steps gets no margin.
        if self.is_provisional and self._is_by_speed and is_shorter:
            suits = best == current
        has_lasted = clock.doubt_s is not None and clock.doubt_s >= _DOUBT_S
        # Workers that hardly compute need not wait for a second review.
        measured_s = laps.count * laps.pace_s + self.probes_s
        has_lasted |= laps.wait_s > laps.step_s and measured_s >= _DOUBT_S
        changes = not suits and (is_first or self.is_provisional or has_lasted or is_late)
        chosen = best if changes else current
        # Unlike workers' steps may become shorter. A sampler needs some steps to find their shares,
        # and its limits may keep them unlike.
        is_unlike = laps.slowdown >= _SLOW_WORKER
        self.is_provisional = not self.has_chosen and (chosen != Setting() or is_unlike)
        if self._is_by_speed and step < _MOST_STEPS:
            self.is_provisional |= is_unlike or is_shorter
        self.has_chosen = True
        doubt_s = None if suits or changes else clock.doubt_s or 0.0
        self._stall_s = chosen.delay * costs.step_s if self._siblings.nbytes else 0.0
        left_s = max(_INTERVAL_S, _INTERVAL_IN_PROBES * (self.probes_s + self._stall_s))
        pace_s = costs.step_s + (0.0 if chosen != current else laps.pace_s - laps.step_s)
        left_s = left_s if doubt_s is None else _DOUBT_S - doubt_s
        debt_s = clock.debt_s if waits_long and chosen != best else 0.0
        self._plan(step, Clock(pace_s=pace_s, left_s=left_s, doubt_s=doubt_s, debt_s=debt_s))
        if self.is_provisional:
            # Synchronous steps show their whole cost at once, and local ones only in a period.
            steps = _MOST_STEPS if chosen.period else math.ceil(2 * _TIMED_S / costs.step_s)
            self.next_review, self._clock = step + min(_MOST_STEPS, max(2, steps)), Clock()
        elif not self._has_cautioned and (warning := caution(chosen, trainee.workers)):
            self._has_cautioned = True
            self._warn(warning)
        return chosen if changes else None

    def _measured(self, laps: Laps, size: Size, current: Setting) -> Costs | None:
        """The costs by these steps and, if needed, probes; None if it is too early. Collective."""
        clock, wait_s = self._clock, laps.wait_s
        # The timed steps may lie between the pauses of a data loader.
        has_more = self.has_chosen and clock.steps > 2 * laps.count
        usual_s = clock.total_s / clock.steps if has_more else 0
        # Between devices only timed steps show a wait; in others the program waits later.
        is_hidden = has_more and current == Setting() and self.prober.is_on_devices()
        step_s = max(laps.step_s, usual_s - is_hidden * wait_s)
        # Probes miss what the codec takes from the pass, and that the last gradients come at once.
        int8_wait_s = wait_s if current == Setting(bits=8) else 0.0
        if self.is_provisional and self.costs is not None and current != Setting():
            return replace(self.costs, step_s=step_s, int8_wait_s=int8_wait_s)
        # Few steps give noisy times, so they and the probe must both show that the link is slow.
        is_long = laps.count >= _ENOUGH_STEPS and laps.count * (step_s + wait_s) >= _CLEAR_S
        is_early = not self.has_chosen and not is_long and laps.count < _MOST_STEPS
        if is_early and laps.count * wait_s < _CLEAR_S:
            return None
        is_exact = current == Setting()
        if is_exact and wait_s <= self._waiting * step_s:
            self.probes_s = 0.0
            return Costs(step_s, wait_s / self._load(size))
        begin_s = self._comm.now()
        costs = self._compressed(self.prober.exact(size), size, begin_s)
        own_s = costs.gradients_s(None, size.nbytes / size.values)
        predicted_s = max(1e-9, self._load(size) * own_s)
        if is_early and wait_s > 4 * predicted_s:
            return None
        if is_exact:
            self.correction = wait_s / predicted_s
        return replace(costs, step_s=step_s, averages=self.correction, int8_wait_s=int8_wait_s)

    def _compressed(self, costs: Costs, size: Size, begin_s: float) -> Costs:
        """Ends probes that began at this time with those of compression. Collective."""
        costs = self.prober.with_compression(costs, size)
        own_s = self._comm.now() - begin_s - self.prober.compiling_s
        self.probes_s = max(self._comm.collect_ranks(own_s, label=LABEL))
        return replace(costs, reserve=0.0 if self._comm.simulated else _RESERVE)

    def _own_times(self, step: int, arenas: Sequence[Arena]) -> list[Any]:
        """What this rank tells the others; its spans of time begin again."""
        watch, now = self._stopwatch, self._marked(step)
        watch.laps = {it: lap for it, lap in watch.laps.items() if 0 <= step - it < _MOST_STEPS}
        span = [round(max(0, a - b), 6) for a, b in zip(now, self._mark or now, strict=True)]
        siblings = self._own_siblings() if self._clock.is_timed else self._siblings
        self._mark, rounds, by_speed = now, self._round_times.summary(), bool(own_feed().clock())
        return [[*watch.laps.items()], Size.of(arenas), span, siblings, by_speed, rounds]

    def _trainee_of(self, size: Size) -> Trainee:
        value_bytes, largest = size.nbytes / size.values, size.largest / size.values
        trainee = self._trainee.among(self._comm.size, len(self._comm.topology.hosts))
        # Outer momentum makes two players circle.
        inner = "other" if self._siblings.is_game else trainee.inner
        return replace(trainee, inner=inner, value_bytes=value_bytes, largest=largest)

    def _name_slow_worker(self, laps: Laps) -> None:
        """Warns once if all workers wait for a slower one, unless a sampler balances them."""
        slowest_s, usual_s = max(laps.usual_s), median_low(laps.usual_s)
        rank, is_slow = [*laps.usual_s].index(slowest_s), laps.slowdown >= _SLOW_WORKER
        is_clear = laps.count >= _ENOUGH_STEPS and laps.count * slowest_s >= _CLEAR_S
        is_clear = (is_clear and slowest_s > _VERY_SLOW_WORKER * usual_s) or rank == self._slow_rank
        is_late = self.has_chosen and not self.is_provisional
        self._slow_rank = rank if is_slow and is_late else None
        if is_slow and is_clear and not self._has_named_slow_worker and not self._is_by_speed:
            self._has_named_slow_worker = True
            self._warn(
                f"a step takes {seconds_in_words(slowest_s)} on rank {rank} and "
                f"{seconds_in_words(usual_s)} on others, which wait for it. To give it smaller "
                "batches, take them from ShardSampler(…, by_speed=True), or for a Trainer of "
                "transformers call attach(trainer, AutoSGD, by_speed=True) without localsgd wrap"
            )

    def report(self, step: int, setting: Setting, line: str) -> None:
        """Logs the reason for a choice, and the line that repeats the run."""
        assert self.costs is not None
        wait_s = self.costs.gradients_s(None, self._trainee.value_bytes)
        step_takes, waits = map(seconds_in_words, (self.costs.step_s, wait_s))
        if self._comm.rank == self._comm.part == 0:
            log.info(
                f"a step takes {step_takes}, and would wait {waits} for exact gradients, so from "
                f"step {step + 1} on workers use {setting.in_words}. To repeat this run:\n  {line}"
            )
        if self.prober.advice is not None:
            self._warn(self.prober.advice)

    def _warn(self, message: str) -> None:
        if self._comm.rank == self._comm.part == 0:
            log.warning(message)

    @property
    def _saved_costs(self) -> list[Any] | None:
        return None if self.costs is None else [*astuple(self.costs)]

    @_saved_costs.setter
    def _saved_costs(self, saved: Sequence[Any] | None) -> None:
        self.costs = None if saved is None else Costs(*saved)

    @property
    def _saved_clock(self) -> dict[str, Any]:
        return asdict(self._clock)

    @_saved_clock.setter
    def _saved_clock(self, saved: dict[str, Any]) -> None:
        self._clock = Clock(**saved)
