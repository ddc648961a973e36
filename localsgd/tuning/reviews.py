"""``Chooser``: holds the reviews in which workers compare their times, and probes the link.

``table.py`` decides by what it finds. A measurement changes no parameter; a run therefore depends
only on the settings and their steps.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Sequence
from dataclasses import astuple, replace
from typing import Any

from localsgd.arrays import Arena
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator
from localsgd.data.feed import own_feed
from localsgd.store import Entries, Value, count
from localsgd.tuning.choice import (
    CHANGE,
    EXACT,
    Forecast,
    gain_of_local_steps,
    hinges_on_host,
    keeps_exact,
    next_setting,
)
from localsgd.tuning.forecast import Costs, Trainee, best_local, slow_link
from localsgd.tuning.hyperparameters import SHORTEST_PERIOD
from localsgd.tuning.meetings import LABEL, Message
from localsgd.tuning.probes import Prober, Size
from localsgd.tuning.reasons import Reasons, explanation, suggestion
from localsgd.tuning.resources import Memory, Room
from localsgd.tuning.setting import Setting, can_continue
from localsgd.tuning.siblings import Registration, Siblings
from localsgd.tuning.stopwatch import Stopwatch
from localsgd.tuning.timing import Timing
from localsgd.tuning.trials import MUCH, Choice

SLOW_LINK = "LOCALSGD_SLOW_LINK"

# Exact gradients are not even tried if they take this long, and this many times as long as the
# step so far. That may be only its forward pass, a third of it.
_HOPELESS_S = 0.1
_HOPELESS_STEPS = 4
# A guess of quantized gradients is checked up to its third step, since the first two may be cold.
_DOUBTFUL_STEPS = 3
# The pace does not show a faster link, so it is probed this often, or for 1 % of the time.
_PROBE_INTERVAL_S = 30.0


def rehearsal(trainee: Trainee, comm: Communicator) -> dict[int, Setting] | None:
    """The settings for a slow link, if the user wants to try a script with them."""
    if os.environ.get(SLOW_LINK, "0") in ("", "0"):
        return None
    # A worker that joins must find the same settings as the others.
    if comm is not NON_MEMBER and not (comm.growable or comm.joining):
        trainee = trainee.among(comm.size, len(comm.topology.hosts))
    # One host stands for several.
    if not replace(trainee, hosts=None).may_take_local_steps:
        return {0: Setting(bits=trainee.least_bits)}
    return {0: best_local(slow_link(trainee), trainee, 0.1)}


class Chooser:
    """Tries settings in the first steps, and again if the job has changed.

    Attributes:
        next_review: the step after which the workers compare their times.
        has_chosen: whether timed steps have ever led to a setting.
        guesses_gradients: whether a first guess must not be local, since the safeguards need to see
            a step of the optimizer first.
        accumulates: whether a step has averaged its gradients more than once.
        suggests_local_steps: whether they are ruled out only because the user has not allowed them.
    """

    # How many of these are left, with the current one.
    _doubtful_steps = 0
    # How long the job had trained at the last review, and the step of that review.
    _elapsed_s = 0.0
    _elapsed_steps = 0

    def __init__(
        self, comm: Communicator, stopwatch: Stopwatch, trainee: Trainee, waiting: float
    ) -> None:
        self._comm = comm
        self._stopwatch = stopwatch
        self._trainee = trainee
        self._waiting = waiting
        self.reasons = Reasons(comm)
        self._registration = Registration(comm, trainee.inner)
        self.prober = Prober(comm)
        self.next_review = 2
        self.has_chosen = False
        self.guesses_gradients = False
        self.accumulates = False
        self.suggests_local_steps = False
        # All ranks have the same.
        self.choice = Choice()
        self._workers = comm.size
        self._siblings = Siblings()
        self._size = Size.of(())
        self._link: Costs | None = None
        self._probed_bytes = 0
        self._costs_at_choice: Costs | None = None
        self._until_probe_s = _PROBE_INTERVAL_S
        self._last_review = 0
        self._last_untimed = 0
        self._message: Message | None = None
        # For the first guess: the model, and when the current step began, if it looks ahead.
        self._arenas: Sequence[Arena] = ()
        self._began_s: float | None = comm.now() - comm.traffic.seconds
        self._looks_again = True
        self._step_factor = 1.0

    def expect(self, arenas: Sequence[Arena]) -> None:
        """Shows the model before training has begun."""
        self._arenas = arenas
        self._size = Size.of(arenas)
        self._registration.nbytes = self._size.nbytes
        self.prober.is_divided = Room.of(arenas).is_divided

    def follow(self, step: int, setting: Setting) -> None:
        """Begins the trial of the setting that holds after this step."""
        self.choice.begin_trial()
        self._time_from(step, setting)

    def _time_from(self, step: int, setting: Setting) -> None:
        self._stopwatch.clear(_plain(setting))
        self._message = None
        self._last_review = step
        # In the first two steps, DDP arranges its buckets and memory is new.
        self._last_untimed = step + (1 if setting.period else 2)
        self.next_review = step + (SHORTEST_PERIOD if setting.period else 4)

    def count(self, step: int) -> None:
        """Records the end of a step."""
        self._stopwatch.stop(restarts=step >= self._last_untimed)
        self._registration.count_step()
        if self._doubtful_steps:
            self._doubtful_steps -= 1
        if self._looks_again or self._doubtful_steps:
            self._began_s = self._computed_s()
        else:
            self._began_s = None
            self._arenas = ()
        self._looks_again = False

    # The first guess

    @property
    def looks_ahead(self) -> bool:
        """Whether ``look_ahead`` is due, as once in each of the first two steps of a process."""
        is_known = self._began_s is not None and bool(self._registration.nbytes)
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

    def look_ahead(self) -> Setting | None:
        """A setting for the current step, if exact gradients are hopeless. Collective."""
        computed_s, factor = self._compare_step()
        with self._stopwatch.preparing():
            self._link = self._link or self._probe()
            exact_s = self._link.gradients_s(None, self._trainee.value_bytes)
            self._looks_again &= exact_s >= _HOPELESS_S
            if exact_s < max(_HOPELESS_S, _HOPELESS_STEPS * computed_s):
                return None
            self.choice = Choice()
            costs = self._costs(computed_s * factor)
            forecast = self._forecast(costs, self.guesses_gradients)
            guess = self._fitting(None, forecast, self._arenas)
        self._costs_at_choice = forecast.costs
        may_go_local = self._trainee.may_take_local_steps and not self.guesses_gradients
        # Without a factor, it is unknown how much of a step is still to come.
        if guess.gradient_codec and may_go_local and factor > 1:
            self._doubtful_steps = _DOUBTFUL_STEPS
        return None if guess == EXACT else guess

    @property
    def doubts_guess(self) -> bool:
        """Whether ``check_guess`` takes the place of ``look_ahead``."""
        return self._doubtful_steps > 0

    def leave_out(self, seconds: float) -> None:
        """Tells ``check_guess`` of work in the current step that later steps will not have."""
        if self.doubts_guess and self._began_s is not None:
            self._began_s += seconds

    def check_guess(self) -> Setting | None:
        """Local steps for the current step, if it rules out the guessed gradients. Collective.

        The first step is often slow, so that it seems long enough to hide their transfer.
        """
        computed_s, factor = self._compare_step()
        with self._stopwatch.preparing():
            forecast = self._forecast(self._costs(factor * computed_s), synchronous=False)
            if next_setting({}, None, forecast).period is None:
                return None
            guess = self._fitting(None, forecast, self._arenas)
        if guess.period is None:
            return None
        self._costs_at_choice = forecast.costs
        self._doubtful_steps = 0
        return guess

    def _compare_step(self) -> tuple[float, float]:
        """How long the slowest rank has computed in this step, and its ``factor``. Collective."""
        assert self._began_s is not None
        own = [self._computed_s() - self._began_s, self._step_factor, self._job(self._size)]
        with self._stopwatch.preparing():
            computed, factors, jobs = zip(*self._comm.collect_ranks(own, label=LABEL), strict=True)
        self._agree_on(jobs)
        computed_s = max(1e-6, *computed)
        self.reasons.debug(f"the current step has computed for {computed_s:.3g} s so far")
        return computed_s, min(factors)

    def end_look(self) -> None:
        """Records that all ranks have completed ``look_ahead`` in this step."""
        self._began_s = None

    def _computed_s(self) -> float:
        """A clock that stands still while this rank communicates; it waits for the device."""
        self._stopwatch.timeline.read()
        return self._comm.computed() - self._comm.traffic.seconds

    # Reviews

    @property
    def awaits_message(self) -> bool:
        """Whether the next review only reads times that have traveled in the background."""
        return self._message is not None

    def after_rounds(self) -> None:
        """Lets a waiting message follow the round that has just started."""
        if self._message is not None:
            self._message.start(self._comm)

    def review(
        self,
        step: int,
        current: Setting,
        arenas: Sequence[Arena],
        adapt: Callable[[Setting], Setting],
        *,
        has_round: bool,
        may_fail: bool,
        has_fallen_back: bool,
    ) -> Setting | None:
        """The setting that is tried or chosen now; None if there is nothing new. Collective.

        Args:
            adapt: returns the setting that the program can take instead of a wanted one.
            has_round: whether one starts after this step, which a message can follow.
            may_fail: whether workers may be lost.
            has_fallen_back: whether local steps have ended for good.
        """
        setting = _plain(current)
        if self._stopwatch.setting != setting:
            # This worker has joined, or a loss has undone a switch.
            self._stopwatch.clear(setting)
        message = self._message
        self._message = None
        if message is None:
            laps = self._stopwatch.summary()
            is_by_speed = bool(own_feed().clock())
            message = Message(step, [laps, self._job(Size.of(arenas)), is_by_speed])
            # In the background, it postpones the review to the start of another round.
            can_wait = self.choice.is_settled or setting.delay <= SHORTEST_PERIOD // 2
            can_wait &= self.choice.changed_s is None
            # After a loss, only some workers might have a message that went in the background.
            if has_round and can_wait and not (self._comm.growable or may_fail):
                self._message = message
                self.next_review = step + 1 + setting.delay
                return None
        # The message may have to wait for a round.
        with self._stopwatch.waiting() if setting.period else self._stopwatch.paused():
            summaries, jobs, by_speed = zip(*message.of_ranks(self._comm), strict=True)
        self._agree_on(jobs)
        if (timing := Timing.of(summaries, setting)) is None:
            self.next_review = step + 2
            return None
        timing = self.choice.as_seen(timing)
        self.reasons.debug(f"review after step {step}, of {setting.in_words}: {timing}")
        seconds = (step - (self._last_review or step)) * (timing.pace_s + timing.rare_s)
        self._last_review = step
        self._count_time(step, timing)
        if not any(by_speed):
            self.reasons.slow_worker(timing, seconds)

        is_first = setting == EXACT and not (self.has_chosen or self.choice.table)
        wanted = None
        with self._stopwatch.preparing():
            if self.choice.is_settled and self._is_stale(setting, timing, seconds, has_fallen_back):
                self.choice.restart()
            if not self.choice.is_settled:
                wanted = self._judge(setting, timing, arenas, adapt, has_fallen_back)
        meeting_s = self._meeting_s(setting, timing)
        steps = self.choice.steps_to_review(setting, timing, meeting_s)
        self.next_review = max(step + 1, message.step + steps)
        if wanted is None:
            return current if is_first else None
        self.has_chosen = True
        if wanted == setting:
            return current
        return replace(wanted, continues=can_continue(current, wanted) and not may_fail)

    def _count_time(self, step: int, timing: Timing) -> None:
        """Adds the steps since the last review, or all steps if their time is unknown."""
        # The step may have been set back, by loading a state without the averager's.
        steps = max(0, step - self._elapsed_steps)
        self._elapsed_s += steps * (timing.pace_s + timing.rare_s)
        self._elapsed_steps = step

    def _job(self, size: Size) -> list[Any]:
        """What all ranks must agree on, with a checksum of what they should already share."""
        shared = self.choice, self._link, self._until_probe_s, self._last_review, self._workers
        siblings = self._registration.siblings(with_new=not self.has_chosen)
        elapsed = self._elapsed_s, self._elapsed_steps
        return [size, siblings, zlib.crc32(repr((shared, elapsed)).encode())]

    def _agree_on(self, jobs: Sequence[Sequence[Any]]) -> None:
        sizes, siblings, checksums = zip(*jobs, strict=True)
        if (size := Size(*max(sizes))).nbytes != self._probed_bytes:
            self._link = None
        self._size = size
        self._siblings = Siblings.of(siblings)
        if len({*checksums}) > 1 or self._workers != self._comm.size:
            # A worker has joined or was lost, perhaps during a review.
            self._workers = self._comm.size
            self.choice = Choice()
            self._link = None
            self._last_review = 0
            self._elapsed_s = 0.0
            self._elapsed_steps = 0
            self._until_probe_s = _PROBE_INTERVAL_S

    def _is_stale(
        self, setting: Setting, timing: Timing, seconds: float, synchronous: bool
    ) -> bool:
        """Whether the settled choice is out of date. Collective."""
        choice = self.choice
        before = self._costs_at_choice
        is_beaten = is_retry = False
        if before is not None and timing.is_complete:
            costs = replace(before, step_s=timing.bare_s)
            forecast = self._forecast(costs, synchronous, timing.rare_s)
            is_beaten = choice.is_beaten(setting, timing, forecast)
            is_retry = choice.grants_retry(setting, timing, forecast)
        is_other = choice.has_changed(setting, timing, seconds, self._waiting, is_beaten=is_beaten)
        is_harmful = self._siblings.is_game and setting.outer_momentum > 0
        if is_other or is_retry or is_harmful:
            if is_beaten and setting.period:
                choice.reopen_gradients()
            self._link = None
            return True
        self._until_probe_s -= seconds
        if setting == EXACT or self._until_probe_s > 0:
            return False
        self._link = self._probe()
        return before is not None and CHANGE * self._load * self._link.exact_s <= before.exact_s

    def _judge(
        self,
        setting: Setting,
        timing: Timing,
        arenas: Sequence[Arena],
        adapt: Callable[[Setting], Setting],
        synchronous: bool,
    ) -> Setting | None:
        """The setting after this trial; None while it continues. Collective."""
        self.choice.table[setting] = timing
        wanted = setting
        if setting != EXACT or not keeps_exact(timing, self._waiting):
            forecast = self._forecast(self._costs(timing.bare_s), synchronous, timing.rare_s)
            wanted = _plain(adapt(self._fitting(setting, forecast, arenas)))
            if wanted == setting and hinges_on_host(self.choice.table, setting, forecast):
                wanted = EXACT
            if timing.is_complete or not setting.period:
                self.choice.reopens_gradients = bool(setting.period) and forecast.is_link_faster
                self.choice.expects_overlap = bool(setting.period) and forecast.expects_overlap
                self._costs_at_choice = forecast.costs
        if wanted == setting:
            if not timing.is_complete:
                return None
            self.choice.settle(timing, setting)
        return wanted

    def gradients_instead(self) -> Setting:
        """The best gradients by what is known, for a fall-back. Collective."""
        self._agree_on(self._comm.collect_ranks(self._job(self._size), label=LABEL))
        if (costs := self._costs_at_choice) is None:
            is_one_host = len(self._comm.topology.hosts) == 1
            return Setting(bits=None if is_one_host else self._trainee.least_bits)
        with self._stopwatch.preparing():
            forecast = self._forecast(self._costs(costs.step_s), synchronous=True)
            return next_setting(self.choice.table, None, forecast)

    def _meeting_s(self, setting: Setting, timing: Timing) -> float:
        """A review takes a latency, and may wait for a round of another optimizer."""
        latency_s = self._link.latency_s if self._link else 0.0
        return latency_s + (setting.delay * timing.pace_s if self._siblings.nbytes else 0.0)

    # The forecast; probes and checks of memory are collective

    def _probe(self) -> Costs:
        begin_s = self._comm.now()
        link = self.prober.exact(self._size)
        self._probed_bytes = self._size.nbytes
        probe_s = max(self._comm.collect_ranks(round(self._comm.now() - begin_s, 3), label=LABEL))
        self._until_probe_s = max(_PROBE_INTERVAL_S, 100 * probe_s)
        return link

    def _costs(self, bare_s: float) -> Costs:
        self._link = self.prober.completed(self._link or self._probe(), self._size)
        return replace(self._link.times(self._load), step_s=bare_s)

    def _forecast(self, costs: Costs, synchronous: bool, rare_s: float = 0.0) -> Forecast:
        before = self._costs_at_choice
        link_steps = costs.exact_s / (costs.step_s + rare_s)
        is_faster = before is None or MUCH * link_steps * before.step_s <= before.exact_s
        is_faster |= self.choice.reopens_gradients
        is_new_link = before is None or CHANGE * costs.exact_s <= before.exact_s
        trainee = self._current_trainee
        trainee = replace(trainee, synchronous=trainee.synchronous or synchronous)
        return Forecast(
            costs,
            trainee,
            self._waiting,
            is_faster,
            rare_s=rare_s,
            elapsed_s=self._elapsed_s,
            expects_overlap=is_new_link or self.choice.expects_overlap,
        )

    def _fitting(
        self, current: Setting | None, forecast: Forecast, arenas: Sequence[Arena]
    ) -> Setting:
        """The next setting for which all hosts have the memory."""
        room = Room.of(arenas, accumulates=self.accumulates)
        memory = Memory(self._comm, self._size, room, current or EXACT)
        lacks: dict[Setting, str] = {}
        while True:
            wanted = next_setting(self.choice.table, current, replace(forecast, unfit={*lacks}))
            if wanted == current or (lack := memory.lack([wanted])) is None:
                break
            lacks[wanted] = lack
        if lacks and (wanted == current or not wanted.period):
            first, *_ = lacks.values()
            message = f"workers continue with {wanted.in_words}, since {first}"
            self.reasons.warn_once("memory", message)
        return wanted

    @property
    def _load(self) -> float:
        """The bytes of all optimizers that share the link, relative to those of this one."""
        return 1 + self._siblings.nbytes / self._size.nbytes

    @property
    def _current_trainee(self) -> Trainee:
        size = self._size
        return replace(
            self._trainee.among(self._comm.size, len(self._comm.topology.hosts)),
            # Outer momentum makes two players circle.
            inner="other" if self._siblings.is_game else self._trainee.inner,
            value_bytes=size.nbytes / size.values,
            largest=size.largest / size.values,
            exact_share=size.exact / size.values,
        )

    def report(self, step: int, setting: Setting, line: str) -> None:
        """Logs the trial that begins after this step, or the choice."""
        known = self.choice.table, self._costs_at_choice, self._current_trainee
        messages = explanation(step, _plain(setting), line, *known)
        self.reasons.draft(line, [*messages, *self._suggestion(_plain(setting))])
        if self.choice.is_settled:
            self.reasons.conclude()
        else:
            self.reasons.trial(step, setting, line)
        if self.has_chosen:
            self.reasons.caution(setting, self._current_trainee)
        self.reasons.warn_once("network", self.prober.advice)

    def _suggestion(self, setting: Setting) -> list[str]:
        """A message if local steps would be much faster than this timed setting."""
        costs = self._costs_at_choice
        if not self.suggests_local_steps or costs is None or setting not in self.choice.table:
            return []
        forecast = self._forecast(costs, synchronous=True, rare_s=self.choice.table[setting].rare_s)
        return suggestion(gain_of_local_steps(self.choice.table, setting, forecast))

    # The state

    def entries(self) -> Entries:
        """The entries of the state; one that was saved with given settings has none."""
        return {
            "next": Value(self, "next_review", count, missing=0),
            "chosen": Value(self, "has_chosen", missing=True),
            "costs": Value(self, "_saved_costs", missing=None),
            "clock": {
                "pace_s": Value(self, "_saved_pace_s", missing=0.0),
                "elapsed_s": Value(self, "_elapsed_s", missing=0.0),
                "elapsed_steps": Value(self, "_elapsed_steps", count, missing=0),
            },
            "reopened": Value(self, "_saved_reopened", missing=[False, False]),
        }

    def resume(self, step: int, setting: Setting) -> None:
        """Keeps the loaded setting, as long as steps take what they took when it was chosen."""
        self.choice = Choice(
            is_settled=self.has_chosen or setting != EXACT,
            pace_s=self.choice.pace_s,
            reopens_gradients=self.choice.reopens_gradients,
            expects_overlap=self.choice.expects_overlap,
        )
        self._link = None
        self._doubtful_steps = 0
        self._time_from(step, setting)

    @property
    def _saved_pace_s(self) -> float:
        return self.choice.pace_s

    @_saved_pace_s.setter
    def _saved_pace_s(self, saved: float) -> None:
        self.choice.pace_s = float(saved)

    @property
    def _saved_reopened(self) -> list[bool]:
        """Gradients may be waiting until the job is old enough to repay the switches."""
        return [self.choice.reopens_gradients, self.choice.expects_overlap]

    @_saved_reopened.setter
    def _saved_reopened(self, saved: Sequence[bool]) -> None:
        self.choice.reopens_gradients, self.choice.expects_overlap = map(bool, saved)

    @property
    def _saved_costs(self) -> list[Any] | None:
        return None if self._costs_at_choice is None else [*astuple(self._costs_at_choice)]

    @_saved_costs.setter
    def _saved_costs(self, saved: Sequence[Any] | None) -> None:
        self._costs_at_choice = None if saved is None else Costs(*saved)


def _plain(setting: Setting) -> Setting:
    """Without the keys that describe only how it begins."""
    return replace(setting, continues=False, equalizes=False)
