"""``AutoAverager``: connects the choice of settings to the engine, which runs their rounds."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

from localsgd.arrays import Arena, Arenas
from localsgd.auto.chooser import Chooser, rehearsal
from localsgd.auto.policy import AutoPolicy
from localsgd.auto.probes import Size
from localsgd.auto.resources import Memory, Room
from localsgd.auto.rule import Trainee
from localsgd.auto.schedule import AutoSchedule, checked_settings
from localsgd.auto.setting import Setting, can_continue, phase_of
from localsgd.auto.stopwatch import Stopwatch
from localsgd.checks import agreed_among, checked_number
from localsgd.comm import NON_MEMBER
from localsgd.comm.contract import Communicator
from localsgd.comm.waiting import ADVICE
from localsgd.engine import (
    RAISING,
    Companion,
    Guard,
    InPhases,
    ModelAverager,
    Phase,
    Streams,
    Supports,
)
from localsgd.engine.hooks import is_buffers
from localsgd.engine.replicas import ReplicaCheck, is_compared
from localsgd.store import Value, weakly

ADVICE["round of fragment"] = "a worker that skips a step must call skip_step() instead of step()"


class AutoAverager(ModelAverager):
    """The averager of ``AutoSGD``, which explains the arguments.

    Attributes:
        plan: its schedule, with the settings.
        stopwatch: times steps for the next review.
        arguments: the beginning of the arguments in the line that it prints.
        on_switch: functions that get each new setting, on all workers; they may be collective.
        begins_late: whether the memory of rounds comes only with the first local setting. The
            caller must then call ``begin`` after each change of the setting.
    """

    supports = Supports(update_of=False, new_schedule=False)
    arguments = "optimizer"
    begins_late = False
    _arrays_type = Streams
    _rule: InPhases
    _policy: AutoPolicy
    # The step after which ``_switch_now`` has begun a setting, without comparing the workers.
    _switched_after = 0

    def __init__(
        self,
        comm: Communicator,
        trainee: Trainee,
        *,
        waiting: float = 0.1,
        settings: Mapping[int, Mapping[str, Any]] | None = None,
        guard: Guard | None = RAISING,
        moments: Companion | None = None,
    ) -> None:
        """Collective; ``moments`` shares the inner optimizer's, for ``moment_period``."""
        may_grow = comm is not NON_MEMBER and (comm.growable or comm.joining)
        if comm is not NON_MEMBER and not may_grow:
            trainee = _most_careful(trainee, comm)

        def prepare() -> tuple[float, dict[int, Setting] | None]:
            share = checked_number("waiting", waiting, above=0, below=1)
            given = rehearsal(trainee, comm) if settings is None else checked_settings(settings)
            if given and trainee.inner == "other":
                given = {step: it.plain if it.cautious else it for step, it in given.items()}
            return share, given

        # The stages of a pipeline may have different dtypes.
        kinds = repr(replace(trainee, value_bytes=4))
        share, given = agreed_among(comm, "settings", prepare, lambda it: [repr(it), kinds])
        chooses = given is None and comm is not NON_MEMBER and (comm.size > 1 or may_grow)
        self.stopwatch, self.on_switch = Stopwatch(comm), list[Callable[[Setting], None]]()
        chooser = Chooser(comm, self.stopwatch, trainee, share) if chooses else None
        self.plan = plan = AutoSchedule(given, chooser, has_gradients=trainee.has_gradients)
        super().__init__(plan, comm, guard=guard)
        plan.meets_anyway, plan.verify, plan.moments = may_grow, self.guard.verify, moments
        engine, state = self.engine, self.engine.state
        assert isinstance(engine.arrays, Streams)
        self._replicas = ReplicaCheck(comm)
        self._rule = InPhases(self, engine.arrays, plan.companions_due)
        self._policy = AutoPolicy(engine, plan, self.stopwatch, weakly(self._switch_now))
        state.declare("settings", Value(plan, "saved"))
        state.declare("reset after", Value(plan, "reset_after", missing=0))
        state.declare("reviews", {} if chooser is None else chooser.entries())
        state.arrange_for, state.after_loading = weakly(self._arrange_for), weakly(self._resume)
        self._arrange(0)

    @property
    def line(self) -> str:
        """The Python code that repeats the settings so far."""
        return f"AutoSGD({self.arguments}, settings={self.plan.as_code})"

    def check_companions(self, along: Sequence[Companion]) -> None:
        self.plan.meets_anyway |= any(map(is_buffers, along))
        if self.plan.chooser is not None:
            self.plan.chooser.prober.along = along

    def begin(self, params: Arenas) -> None:
        """As ``ModelAverager.begin``; if a rank lacks its part of a state, all start without.

        Raises:
            MismatchError: on every rank, if the workers are at different steps.
            MemoryError: on every rank, if a host has too little for this or a given later setting.
        """
        if self.comm is NON_MEMBER:
            return
        with self.stopwatch.paused():
            self._replicas.require_same_step(self.step)
        plan, arenas = self.plan, self.engine.trained.of(params)
        later = [setting for step, setting in (plan.given or {}).items() if step > self.step]
        settings = [] if self.comm.joining else [plan.setting, *later]
        # Later settings were checked with the first, or by the chooser.
        settings = [] if self.begins_late and self.step else settings
        if lack := Memory(self.comm, Size.of(arenas), Room.of(arenas), Setting()).lack(settings):
            raise MemoryError(lack)
        if is_incomplete := self.engine.state.is_incomplete():
            self._arrange(self.step)
        if self._is_dormant:
            return
        # Two kinds of GPU round a synchronous step differently.
        equalizes = is_incomplete or self.begins_late or self._switched_after == self.step > 0
        if equalizes:
            with self.stopwatch.paused():
                self._rule.equalize(arenas)
        elif plan.keeps_equal or not self.step:
            with self.stopwatch.paused():
                # SAM leaves other last bits on each worker, but compressed rounds need equal ones.
                if self._replicas.compare(arenas, self.step) and plan.setting.period:
                    self._rule.equalize(arenas)
        streams = self.engine.arrays
        assert isinstance(streams, Streams)
        # Another optimizer may be timing its step.
        with self.stopwatch.paused(), streams.of_equal_workers() if equalizes else nullcontext():
            super().begin(params)

    @property
    def begun(self) -> bool:
        return self._is_dormant or super().begun

    @property
    def _is_dormant(self) -> bool:
        return self.begins_late and self.plan.keeps_equal

    def is_continued(self, before: Setting, after: Setting) -> bool:
        """Whether a switch keeps anchor and outer momentum, and leaves the workers different."""
        may_fail = self._rule.streams[0].may_fail
        return after.continues and can_continue(before, after) and not may_fail

    def record_rates(self, optim: Any) -> None:
        """All that ``adjusting`` has to do before the first local setting."""
        self._policy.record_rates(optim)

    def count_step(self) -> None:
        """Counts a step without recorded samples, after which the workers do not meet."""
        counting = self.engine.counting
        self.comm.progress[0] = counting.step = counting.step + 1
        if self.plan.chooser is not None:
            self.plan.chooser.count(counting.step)

    def equalize(self, arenas: Sequence[Arena]) -> None:
        """Sets these arenas to the exact mean of the workers, if they differ. Collective."""
        self._rule.equalize(arenas)

    def reset(self) -> None:
        self.plan.reset_after = self.step
        super().reset()

    def restart(self, params: Arenas) -> None:
        """After ``reset``, begins the current setting again from equal parameters. Collective."""
        self._arrange(self.step)
        if not self._is_dormant:
            super().begin(params)

    def land(self, params: Arenas) -> None:
        """As ``StreamingAverager.land``."""
        self._rule.land_now(params)

    def _synchronize(
        self, arenas: Sequence[Arena], step: int, group: Communicator, along: Sequence[Companion]
    ) -> bool:
        """Reviews the setting if that is due; then runs the rounds of this step, or switches."""
        chooser, may_fail = self.plan.chooser, self._rule.streams[0].may_fail
        wanted = self.plan.wanted_after(step, arenas, may_fail=may_fail)
        if self.plan.keeps_equal and is_compared(step) and not self.uneven:
            with self.stopwatch.paused():
                self._replicas.compare(arenas, step)
        if wanted is None or wanted == self.plan.setting:
            timed = nullcontext() if chooser is None else chooser.around(self.engine.rounds)
            with self.stopwatch.waiting(), timed:
                self._rule.synchronize(arenas, "round", step, group, along)
        elif self.is_continued(self.plan.setting, wanted):
            with self.stopwatch.paused():
                self._rule.land_all(arenas, along, step)
                self.plan.add(step, wanted)
                self._rule.continue_as(arenas, self._phase_from(step), self.plan.streaming)
                for callback in self.on_switch:
                    callback(wanted)
        else:
            with self.stopwatch.paused():
                if not self._is_dormant:
                    self._rule.end_phase(arenas, along, step)
                self._adopt(step, wanted)
                if not self.begins_late:
                    self.engine.arrays.begin(arenas)
                for callback in self.on_switch:
                    callback(wanted)
        if chooser is not None and wanted is not None:
            chooser.report(step, wanted, self.line)
        return True

    def _switch_now(self, setting: Setting) -> None:
        """Switches before a step's gradients are averaged; the training then calls ``begin``."""
        samples, self._switched_after = self.samples_of_step, self.step
        self._adopt(self.step, setting)
        if samples is not None:
            self.record_samples(samples)
        assert self.plan.chooser is not None
        self.plan.chooser.report(self.step, setting, self.line)

    def _adopt(self, step: int, setting: Setting) -> None:
        self.plan.add(step, setting)
        self._arrange(step)

    def _arrange(self, step: int) -> None:
        """Gives the engine the current setting, with periods that count from this step."""
        phase = self._phase_from(step)
        self._rule.arrange(phase, self.plan.streaming)

    def _phase_from(self, step: int) -> Phase:
        """That of the current setting, whose periods count from this step from now on."""
        plan = self.plan
        plan.restart(step)
        if plan.chooser is not None:
            plan.chooser.follow(plan.setting)
        return phase_of(plan.setting, keeps_equal=plan.keeps_equal)

    # The state

    def _arrange_for(self, state: Mapping[str, Any], always: bool) -> None:
        if not isinstance(state, Mapping) or "settings" not in state:
            raise ValueError(
                "AutoSGD must load a state of AutoSGD, got one of another method: load it without "
                "its 'averager', and training continues from the model"
            )
        if always or state["settings"] != self.plan.saved:
            self.plan.saved = state["settings"]
            self._arrange(state["settings"]["since"])

    def _resume(self) -> None:
        if self.plan.chooser is not None:
            self.plan.chooser.resume(self.step)

    def start_period(self) -> None:
        wanted = self.plan.given_after(self.step)
        if wanted is not None and wanted != self.plan.setting:
            # A state without this averager's was loaded, so all starts again from the model.
            self._adopt(self.step, wanted)
            self.reset()
        self.plan.restart(self.step)
        self.plan.reset_after = 0
        self._rule.streaming = self.plan.streaming
        # A state without steps is that of a plain optimizer, with the program's betas.
        self._policy.bias_correction.last = None if self.step else [None, 1]
        super().start_period()

    def words(self) -> list[str]:
        return [f"AutoSGD with settings {self.plan.given!r} and {self.guard!r}"]


def _most_careful(trainee: Trainee, comm: Communicator) -> Trainee:
    """The same limits on all ranks, whose optimizers may have different groups. Collective."""
    own = [trainee.momentum, trainee.has_fixed_momentum, trainee.has_mixed_groups]
    momenta, fixed, mixed = zip(*comm.collect_ranks(own, label="the optimizers"), strict=True)
    return replace(
        trainee, momentum=max(momenta), has_fixed_momentum=any(fixed), has_mixed_groups=any(mixed)
    )
