"""``Tuned``: the rule of ``AutoSGD``, which chooses settings and runs their rounds.

It is a streaming rule whose settings change. Its parts do the work:

- ``plan`` has the settings, and its ``chooser`` chooses the next.
- ``switch`` changes the setting.
- ``phases`` runs the rounds and flushes of the current setting, and ends them.
- ``policy`` applies the setting to the gradients and the inner optimizer.
- ``safeguards`` starts the rounds again if the program overwrites its weights.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from localsgd.arrays import Arena, Arenas
from localsgd.averagers.streaming.rule import StreamingRule
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator
from localsgd.comm.support.log import log
from localsgd.comm.waiting import ADVICE
from localsgd.core.companions import Companion, is_buffers
from localsgd.core.listeners import Kind
from localsgd.core.refusals.replicas import ReplicaCheck
from localsgd.core.rounds import Due
from localsgd.core.rule import Setup
from localsgd.core.schedules import Streaming
from localsgd.core.supports import Supports
from localsgd.store import Value, weakly
from localsgd.tuning.forecast import Trainee
from localsgd.tuning.full_rate import FullRate
from localsgd.tuning.more_bits import MoreBits
from localsgd.tuning.phases import Phases
from localsgd.tuning.policy import AutoPolicy
from localsgd.tuning.probes import Size
from localsgd.tuning.resources import Memory, Room
from localsgd.tuning.saved_state import TunedState
from localsgd.tuning.schedule import AutoSchedule
from localsgd.tuning.setting import Setting
from localsgd.tuning.states import Event, State
from localsgd.tuning.stopwatch import Stopwatch
from localsgd.tuning.switch import Switch

if TYPE_CHECKING:
    from localsgd.tuning.safeguards import ArenaSafeguards

ADVICE["round of fragment"] = "a worker that skips a step must call skip_step() instead of step()"


class Tuned(StreamingRule):
    """Reviews the setting when that is due, and streams the fragments of the current one.

    Attributes:
        plan: its schedule, with the settings.
        trainee: what the rule knows of model and optimizer.
        stopwatch: times steps for the next review.
        arguments: the beginning of the arguments in the line that it prints.
        phases: runs the rounds and flushes of the current setting.
        safeguards: watches the weights in numpy and JAX; None in torch, which has its own.
        switch: has the state of the training, and changes its setting.
        full_rate: keeps the rate of a program that changes its weights itself.
        more_bits: replaces 2-bit gradients that would not converge.
        reunites: whether synchronous workers that differ get the model and state of the first.
    """

    supports = Supports(new_schedule=False)
    state_type = TunedState
    state: TunedState
    policy: AutoPolicy
    arguments = "optimizer, model=model"
    safeguards: ArenaSafeguards | None = None
    reunites = False

    def __init__(
        self, setup: Setup, plan: AutoSchedule, trainee: Trainee, stopwatch: Stopwatch
    ) -> None:
        # The switch replaces this schedule by that of the first setting.
        super().__init__(setup, Streaming(1, 1), keeps_progress=False)
        self.phases = Phases(self, plan.companions_due)
        self.plan = plan
        self.trainee = trainee
        self.stopwatch = stopwatch
        plan.verify = self.guard.verify
        self._replicas = ReplicaCheck(self.comm)
        self.full_rate = FullRate(self.comm, plan, trainee)
        self.more_bits = MoreBits(self.counting, plan)
        self.switch = Switch(plan, self, self.phases, weakly(self._adapted))
        self.policy = AutoPolicy(self, plan, stopwatch, weakly(self._take_first_guess))
        state = self.state
        state.declare("settings", Value(plan, "saved"))
        state.declare("switch", Value(self.switch, "saved", missing=None))
        state.declare("full rate", Value(self.full_rate, "is_needed", missing=False))
        state.declare("more bits", Value(self.more_bits, "is_needed", missing=False))
        state.declare("reset after", Value(plan, "reset_after", missing=0))
        state.declare("reviews", {} if plan.chooser is None else plan.chooser.entries())
        state.arrange_for = weakly(self._arrange_for)

    def _adapted(self, setting: Setting) -> Setting:
        """The setting that this program can take instead of one that the rule wants."""
        return self.more_bits.instead_of(self.full_rate.instead_of(setting))

    @property
    def line(self) -> str:
        """The Python code that repeats the settings so far."""
        return f"AutoSGD({self.arguments}, settings={self.plan.as_code})"

    def expect_differences(self, names: Sequence[str]) -> None:
        """Names the parameters that each worker's forward pass changes, also before step 1."""
        self._replicas.may_differ = names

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
        if self._follows_switch:
            self.begin_from_mean(params)
            return
        plan = self.plan
        arenas = self.trained.of(params)
        # Another optimizer may be timing its step.
        with self.stopwatch.paused():
            self._replicas.require_same_step(self.step)
            self._require_memory(arenas)
            if is_incomplete := self.state.is_incomplete():
                self.switch.arrange(self.step)
                self.phases.equalize(arenas)
            elif plan.keeps_equal or not self.step:
                if self.step and self.reunites and len(self.comm.ranks_of(0)) > 1:
                    # Up to 0.11.0, synchronous sharded workers saved different optimizer states.
                    assert self.copy_optimizer is not None
                    self.copy_optimizer(True)
                differ_by_rounding = self._compare_workers(arenas, self.step)
                # SAM leaves other last bits on each worker, but compressed rounds need equal ones.
                if (differ_by_rounding or self._replicas.may_differ) and plan.setting.period:
                    self.phases.equalize(arenas)
            self._begin_rounds(params, are_equal=is_incomplete)

    def begin_from_mean(self, params: Arenas) -> None:
        """As ``begin``, for workers that may differ: two kinds of GPU round a step differently."""
        arenas = self.trained.of(params)
        with self.stopwatch.paused():
            self._replicas.require_same_step(self.step)
            # Later settings are checked with the first, or by the chooser.
            if not self.step:
                self._require_memory(arenas)
            if self.state.is_incomplete():
                self.switch.arrange(self.step)
            if self._follows_switch or not self.plan.keeps_equal:
                self.phases.equalize(arenas)
            self._begin_rounds(params, are_equal=True)

    @property
    def _follows_switch(self) -> bool:
        """Whether the next step is the first of a setting that starts from equal workers."""
        is_first = self.step == max(self.plan.past) > 0
        return is_first and (self.switch.state is State.GOING_LOCAL or self.plan.setting.equalizes)

    def _require_memory(self, arenas: Sequence[Arena]) -> None:
        later = [setting for step, setting in (self.plan.given or {}).items() if step > self.step]
        settings = [] if self.comm.joining else [self.plan.setting, *later]
        if lack := Memory(self.comm, Size.of(arenas), Room.of(arenas), Setting()).lack(settings):
            raise MemoryError(lack)

    def _begin_rounds(self, params: Arenas, *, are_equal: bool) -> None:
        if self._follows_switch and self.plan.keeps_equal and self.copy_optimizer is not None:
            self.copy_optimizer(not self.counting.ledger.is_out_of_data)
        with self.arrays.of_equal_workers() if are_equal else nullcontext():
            super().begin(params)
        self.switch.report(Event.BEGIN)

    def _begin_if_uneven(self) -> None:
        """A worker that is out of data has no next step before which it could begin."""
        if self.counting.ledger.uneven and not self.begun:
            assert self.trained.known is not None
            self.begin(self.trained.known.whole)

    def group_due(self, step: int) -> Communicator | None:
        if self.comm is NON_MEMBER:
            return None
        if self.switch.is_due(step) or self.phases.completes_flush(step):
            return self.comm
        return super().group_due(step)

    def record_rates(self, optim: Any) -> None:
        """All that ``adjusting`` has to do before the first local setting."""
        self.policy.record_rates(optim)

    def count_step(self) -> None:
        """Counts a step without recorded samples, after which the workers do not meet."""
        counting = self.counting
        self.comm.progress[0] = counting.step = counting.step + 1
        if self.plan.chooser is not None:
            self.plan.chooser.count(counting.step)

    def after_step(self, params: Arenas, step: int, along: Sequence[Companion]) -> bool:
        if self.safeguards is None:
            return super().after_step(params, step, along)
        return self.safeguards.after_step(partial(super().after_step, params, step, along), step)

    def flush(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        if self.safeguards is None:
            return super().flush(params, along)
        return self.safeguards.flush(partial(super().flush, params, along))

    def continue_with(
        self, params: Arenas, *, frozen: Collection[str] = (), by_name: bool = True
    ) -> None:
        if self.safeguards is not None:
            self.safeguards.before_change()
        super().continue_with(params, frozen=frozen, by_name=by_name)

    def reset(self) -> None:
        if self.safeguards is not None:
            self.safeguards.accept_writes()
        self.plan.reset_after = self.step
        super().reset()

    def restart(self, params: Arenas) -> None:
        """After ``reset``, begins the current setting again from equal parameters. Collective."""
        self.switch.restart()
        self._begin_rounds(params, are_equal=False)

    def fall_back(self) -> None:
        """After ``reset``, averages gradients for the rest of the training. Collective."""
        self.switch.fall_back()
        self._begin_if_uneven()

    def _record_step(self, step: int) -> None:
        super()._record_step(step)
        self.policy.end_step(step)

    def synchronize(
        self,
        arenas: Sequence[Arena],
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
    ) -> bool:
        """Reviews the setting if that is due; then runs the rounds of this step, or switches."""
        if kind == "flush":
            self.phases.flush(arenas, step, group, along)
            return True
        if self.safeguards is not None:
            arenas = self.safeguards.for_rounds(arenas)
        plan = self.plan
        chooser = plan.chooser
        with self.stopwatch.waiting():
            at_full_rate = None if self.switch.is_held else self.full_rate.review(step)
        with self.stopwatch.paused() if plan.checks_bias(step) else nullcontext():
            in_more_bits = None if self.switch.is_held else self.more_bits.review(step)
        wanted = self.switch.wanted_after(step, arenas) or at_full_rate or in_more_bits
        if not self.counting.ledger.uneven:
            self._check_workers(arenas, step)
        if wanted is None or wanted == plan.setting:
            # The step after a flush completes it, which no other period would make shorter.
            follows_flush = self.phases.completes_flush(step)
            with self.stopwatch.paused() if follows_flush else self.stopwatch.waiting():
                self.phases.run_rounds(arenas, step, group, along)
            if chooser is not None:
                chooser.after_rounds()
        else:
            with self.stopwatch.paused():
                self.switch.to(wanted, step, arenas, along)
            self._begin_if_uneven()
        if at_full_rate is not None and self.comm.rank == self.comm.part == 0:
            log.info(
                "the program regularly changes its weights outside of optimizer.step(), so from "
                f"step {step + 1} on workers use its own learning rate"
            )
        if chooser is not None and wanted is not None:
            chooser.report(max(plan.past), plan.setting, self.line)
        return True

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        if due.kind == "flush" and due.fragment is None:
            return self.phases.combine_in_flush(arenas, due, weight)
        return super().combine(arenas, due, weight)

    def _check_workers(self, arenas: Sequence[Arena], step: int) -> None:
        if self.plan.checks_switch(step):
            with self.stopwatch.paused():
                if self._replicas.apart(arenas, step):
                    self.phases.equalize(arenas)
        elif self.plan.compares_workers(step):
            with self.stopwatch.paused():
                if self.switch.state is State.FALLEN_BACK and self.plan.was_local:
                    self._replicas.require_reunited(arenas, step)
                else:
                    self._compare_workers(arenas, step)

    def _compare_workers(self, arenas: Sequence[Arena], step: int) -> bool:
        copy_first = None
        if self.reunites and self.plan.keeps_equal and self.copy_optimizer is not None:
            copy_first = partial(self.copy_optimizer, True)
        return self._replicas.compare(arenas, step, copy_first)

    def _take_first_guess(self, setting: Setting) -> None:
        """Switches within a synchronous step, before its gradients are averaged."""
        samples = self.counting.samples_of_step
        self.switch.to(setting, self.step)
        if samples is not None and not self.plan.keeps_equal:
            self.counting.record(samples)
        assert self.plan.chooser is not None
        self.plan.chooser.report(self.step, self.plan.setting, self.line)

    # The state

    def _arrange_for(self, state: Mapping[str, Any], always: bool) -> None:
        if not isinstance(state, Mapping) or "settings" not in state:
            raise ValueError(
                "AutoSGD must load a state of AutoSGD, got one of another method: load it without "
                "its 'averager', and training continues from the model"
            )
        if always or state["settings"] != self.plan.saved:
            self.switch.load_settings(state["settings"])

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        super().load_state_dict(state_dict)
        if self.plan.chooser is not None:
            self.plan.chooser.resume(self.step, self.plan.setting)

    def start_period(self) -> None:
        if self.switch.load_given(self.step):
            # A state without this averager's was loaded, so all starts again from the model.
            self.reset()
        self.plan.restart(self.step)
        self.plan.reset_after = 0
        self.streaming = self.plan.streaming
        # A state without steps is that of a plain optimizer, with the program's betas.
        self.policy.bias_correction.last = None if self.step else [None, 1]
        super().start_period()

    def description(self) -> list[str]:
        return [f"AutoSGD with settings {self.plan.given!r} and {self.guard!r}"]
