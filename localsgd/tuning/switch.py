"""``Switch``: has the state of a training, and is the only object that changes its setting.

``wrap``, ``AutoSGD`` and ``attach`` all switch in two parts:

1. After a step, ``Switch.to`` ends the old rounds, adopts the setting, and tells the followers.
2. Before the next step changes the weights, the driver sees that the averager has not ``begun``,
   and calls ``begin``. By then the program has made its own writes, and all its optimizers have
   stepped.

The second part is not needed between settings for gradients, nor for one that ``continues``.

A driver holds the switch while it could not follow, as under a CUDA graph.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from localsgd.arrays import Arena
from localsgd.averagers.streaming.rule import StreamingRule
from localsgd.comm.support.log import log
from localsgd.core.companions import Companion
from localsgd.store import Owner
from localsgd.tuning.phases import Phase, Phases
from localsgd.tuning.schedule import AutoSchedule
from localsgd.tuning.setting import Setting, can_continue, phase_of
from localsgd.tuning.states import TRANSITIONS, Event, State


class Switch:
    """Moves a training between settings, by the events that drivers and safeguards report.

    Attributes:
        followers: get the settings before and after each switch; they may be collective.
        allows_local_steps: gets the step after which new rounds would begin, and may be
            collective. If it says no, the training falls back instead.
    """

    def __init__(
        self,
        plan: AutoSchedule,
        rule: StreamingRule,
        phases: Phases,
        adapt: Callable[[Setting], Setting],
    ) -> None:
        """``adapt`` returns the setting that the program can take instead of a wanted one."""
        self._plan = plan
        self._rule = Owner(rule)
        self._phases = phases
        self._adapt = adapt
        self._state = _state_with(plan.setting)
        self._is_held = False
        self.followers: list[Callable[[Setting, Setting], None]] = []
        self.allows_local_steps: Callable[[int], bool] = lambda step: True
        self.arrange(0)

    @property
    def state(self) -> State:
        return self._state

    def report(self, event: Event) -> None:
        self._state = TRANSITIONS[self._state][event]

    # When to switch

    @property
    def is_held(self) -> bool:
        """Whether the driver could not follow a switch now, as when ranks have left their loop."""
        return self._is_held

    def hold(self) -> None:
        self._is_held = True

    def release(self) -> None:
        self._is_held = False

    @contextmanager
    def holding(self) -> Iterator[None]:
        """A block within a step, whose gradients belong to the current setting."""
        was_held = self._is_held
        self.hold()
        try:
            yield
        finally:
            self._is_held = was_held

    def is_due(self, step: int) -> bool:
        """Whether the setting may change after this step."""
        if self._is_ruled_out or self._is_reviewed(step):
            return True
        return self._given_after(step) not in (None, self._plan.setting)

    def wanted_after(self, step: int, arenas: Sequence[Arena]) -> Setting | None:
        """The given setting, or a new choice; None if there is neither. Collective in a review."""
        plan = self._plan
        if self._is_ruled_out:
            self._log_end_of_local_steps(step)
            return self._fallback(step)
        if plan.chooser is None or not self._is_reviewed(step):
            return self._given_after(step)
        has_round = bool(plan.setting.period and plan.streaming.leaving(step))
        chosen = plan.chooser.review(
            step,
            plan.setting,
            arenas,
            self._adapt,
            has_round=has_round,
            may_fail=self._may_fail,
            has_fallen_back=self._state is State.FALLEN_BACK,
        )
        return None if chosen is None else self._with_one_model(chosen)

    @property
    def _is_ruled_out(self) -> bool:
        """Whether local steps are not allowed now, as when a checkpoint has brought them."""
        plan = self._plan
        if plan.setting.period is None or self._is_held:
            return False
        has_one_host = len(self._rule().counting.comm.topology.hosts) == 1
        return plan.is_synchronous or (plan.given is None and has_one_host)

    def _log_end_of_local_steps(self, step: int) -> None:
        comm = self._rule().counting.comm
        if comm.rank or comm.part:
            return
        reason = "all workers are on one host now"
        if self._plan.is_synchronous:
            reason = "this job does not allow them, which synchronous=False would"
        log.info(
            f"the training was in local steps, but {reason}. So the workers merge their models "
            f"after step {step}, and continue synchronously"
        )

    def _is_reviewed(self, step: int) -> bool:
        return not self._is_held and self._plan.is_reviewed(step)

    def _given_after(self, step: int) -> Setting | None:
        if self._is_held:
            return None
        if self._state is State.FALLEN_BACK:
            return self._plan.given_fallback(step)
        given = self._plan.given_after(step)
        return None if given is None else self._adapt(given)

    # The switch; all of this is collective

    def to(
        self,
        setting: Setting,
        step: int,
        arenas: Sequence[Arena] = (),
        along: Sequence[Companion] = (),
    ) -> None:
        """Makes a setting hold after this step; running rounds need ``arenas`` and ``along``."""
        plan = self._plan
        before = plan.setting
        event = self._event_of(setting)
        if event is Event.LOCAL_STEPS and not self.allows_local_steps(step):
            event = Event.HARM
            setting = self._fallback(step)

        if event is Event.CONTINUE:
            self._phases.apply_all(arenas, along, step)
            plan.add(step, setting)
            self._phases.continue_as(arenas, self._phase_from(step), plan.streaming)
        elif plan.keeps_equal and setting.period is None:
            plan.add(step, setting)
        else:
            if self._rule().arrays.begun and not plan.keeps_equal:
                self._end_rounds(setting, step, arenas, along)
            plan.add(step, setting)
            self.arrange(step)
            # The program may train other parameters by the time that the setting begins.
            self._rule().trained.order = []

        self.report(event)
        self._rule().counting.step = step
        if plan.chooser is not None:
            plan.chooser.follow(step, setting)
        for follower in self.followers:
            follower(before, setting)

    def fall_back(self) -> None:
        """Ends local steps for good. Their rounds must have been dropped."""
        self.report(Event.HARM)
        step = self._rule().counting.step
        self.to(self._fallback(step), step)

    def restart(self) -> None:
        """Starts the current setting again. Its rounds must have been dropped."""
        self.arrange(self._rule().counting.step)
        self.report(Event.LOCAL_STEPS if self._plan.setting.period else Event.GRADIENTS)

    def _end_rounds(
        self, following: Setting, step: int, arenas: Sequence[Arena], along: Sequence[Companion]
    ) -> None:
        if not following.equalizes:
            self._phases.end(arenas, along, step)
            return
        # As before a fall-back, so that its logged line repeats it.
        self._rule().trained.reset()
        self._phases.equalize(arenas)

    def _event_of(self, setting: Setting) -> Event:
        if setting.period is None:
            return Event.GRADIENTS
        if setting.continues and can_continue(self._plan.setting, setting) and not self._may_fail:
            return Event.CONTINUE
        return Event.LOCAL_STEPS

    def _fallback(self, step: int) -> Setting:
        """The best gradients; exact ones if the settings were given."""
        plan = self._plan
        if plan.is_automatic and plan.least_bits is None:
            return self._with_one_model(Setting())
        if plan.chooser is not None:
            return self._with_one_model(self._adapt(plan.chooser.gradients_instead()))
        default = self._adapt(Setting(bits=plan.least_bits if plan.is_rehearsal else None))
        return self._with_one_model(plan.given_fallback(step) or default)

    def _with_one_model(self, setting: Setting) -> Setting:
        """Only a given setting may leave each worker its own optimizer state."""
        plan = self._plan
        if setting.period is None and not plan.keeps_equal:
            return replace(setting, equalizes=True)
        return setting

    @property
    def _may_fail(self) -> bool:
        return self._rule().streams[0].may_fail

    def arrange(self, step: int) -> None:
        """Gives the rule the current setting, with periods that count from this step."""
        phase = self._phase_from(step)
        self._phases.arrange(phase, self._plan.streaming)

    def _phase_from(self, step: int) -> Phase:
        plan = self._plan
        plan.restart(step)
        return phase_of(plan.setting, keeps_equal=plan.keeps_equal)

    # Loading; nothing here is collective

    def load_settings(self, saved: Mapping[str, Any]) -> None:
        self._plan.saved = saved
        self.arrange(saved["since"])

    def load_given(self, step: int) -> bool:
        """For a state without settings, takes the one given for its step; False if that holds."""
        given = self._given_after(step)
        if given is None or given == self._plan.setting:
            return False
        self._plan.add(step, given)
        self.arrange(step)
        self._state = _state_with(given)
        return True

    @property
    def saved(self) -> str | None:
        """The state; those of 0.5.0 and before have None."""
        return self._state.value

    @saved.setter
    def saved(self, saved: str | None) -> None:
        self._state = _state_with(self._plan.setting) if saved is None else State(saved)


def _state_with(setting: Setting) -> State:
    return State.LOCAL if setting.period else State.SYNCHRONOUS
