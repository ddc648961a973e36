"""``AutoSchedule``: the settings of a training, and the steps after which workers meet."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from localsgd.checks import checked_count, checked_flag
from localsgd.core.companions import Companion, has_come_due, is_buffers
from localsgd.core.refusals.replicas import is_compared
from localsgd.core.schedules import Schedule, Streaming, every
from localsgd.tuning.reviews import Chooser
from localsgd.tuning.setting import Setting

_NEVER = sys.maxsize
# Without ``equalizes`` the workers' optimizers differ, so equal gradients do not keep them equal.
_PERIOD_AFTER_LOCAL_STEPS = 64
# 2-bit gradients are checked after these steps, and then once in so many.
_FIRST_BIAS_STEPS = (8, 16, 32, 64, 128)
_LATER_BIAS_STEPS = 256


class AutoSchedule:
    """The settings of a training by the step after which each begins.

    Attributes:
        past: those so far; the last is the current one.
        given: those that the program has passed; None if ``chooser`` makes them.
        chooser: measures and chooses; None if settings were given, and with one worker.
        is_rehearsal: whether ``given`` only stands for the choice on a slow link.
        least_bits: as in ``Trainee``.
        is_synchronous: whether the user has not allowed local steps.
        streaming: the rounds of the current setting.
        meets_anyway: whether workers also meet now and then in synchronous training.
        reset_after: the last step after which rounds have lost their outer momentum; 0 for none.
        follows_local_steps: whether another optimizer has taken local steps with these parameters.
            The rule's rounds then begin as after a restart.
        verify: the steps after which they compare their parameters, if they must be equal.
        moments: shares the inner optimizer's second moments; None if that is not possible.
    """

    streaming: Streaming
    meets_anyway = False
    is_rehearsal = False
    least_bits: int | None = 2
    is_synchronous = False
    reset_after = 0
    follows_local_steps = False
    verify: Schedule | None = None
    moments: Companion | None = None

    def __init__(self, given: dict[int, Setting] | None, chooser: Chooser | None) -> None:
        self.given = given
        self.chooser = chooser
        self.past = {0: self.given_after(0) or Setting()}
        self.restart(0)

    @property
    def setting(self) -> Setting:
        return self.past[max(self.past)]

    @property
    def is_automatic(self) -> bool:
        """Whether the user has left the settings to the rule."""
        return self.given is None or self.is_rehearsal

    @property
    def period(self) -> int:
        return self.setting.period or 1

    @property
    def averages_gradients(self) -> bool:
        return self.setting.period is None

    @property
    def was_local(self) -> bool:
        """Whether workers have ever taken local steps."""
        return any(each.period for each in self.past.values())

    @property
    def keeps_equal(self) -> bool:
        """Whether all workers have the same parameters after every step."""
        for setting in reversed(self.past.values()):
            if setting.period is not None:
                return False
            if setting.equalizes:
                break
        return True

    def inner_setting(self, step: int) -> Setting:
        """The setting for the inner optimizer after this step, which follows restarts of rounds."""
        if self.follows_local_steps and self.is_automatic:
            return self.setting.after_restart(self._rounds_with_momentum(step))
        if not max(self.past) < self.reset_after <= step:
            return self.setting
        return self.setting.after_restart((step - self.reset_after) // self.period)

    def _rounds_with_momentum(self, step: int) -> int:
        """The rounds up to this step since outer momentum has last started from zero."""
        rounds = 0
        end = step
        for start, setting in reversed(self.past.items()):
            rounds += max(0, end - max(start, self.reset_after)) // (setting.period or 1)
            if not setting.continues:
                break
            end = start
        return rounds

    def given_after(self, step: int) -> Setting | None:
        """The setting that the program wants after this step, if it has passed any."""
        if self.given is None:
            return None
        starts = [start for start in self.given if start <= step]
        return self.given[max(starts)] if starts else Setting()

    def given_fallback(self, step: int) -> Setting | None:
        """As ``given_after``, but only gradients, from a setting that ``equalizes`` on."""
        begun = [setting for start, setting in (self.given or {}).items() if start <= step]
        is_back = any(setting.equalizes for setting in begun) and begun[-1].period is None
        return begun[-1] if is_back else None

    def add(self, step: int, setting: Setting) -> None:
        """Makes a setting the current one."""
        # The step may have been set back, by loading a state without the averager's.
        earlier = {start: it for start, it in self.past.items() if start < step}
        self.past = {**earlier, step: setting}

    def restart(self, step: int) -> None:
        """Counts the periods of the current setting from this step."""
        setting, period = self.setting, self.period
        if self.averages_gradients:
            period = _NEVER if self.keeps_equal else _PERIOD_AFTER_LOCAL_STEPS
        self.streaming = Streaming(period, setting.fragments, setting.delay, warmup_steps=step)

    def is_reviewed(self, step: int) -> bool:
        """Whether the workers compare their times after this step."""
        if self.chooser is None or step < self.chooser.next_review:
            return False
        # Otherwise they would wait for a round that runs in the background.
        setting, since = self.setting, step - self.streaming.warmup_steps
        is_idle = setting.period is None or bool(self.streaming.leaving(step))
        is_idle |= self.chooser.awaits_message and not setting.delay
        # A first guess may have a period that is far too long to wait for.
        return is_idle or since < self.period // setting.fragments

    def compares_workers(self, step: int) -> bool:
        """Whether a sample of their parameters is checked after this step."""
        is_last_check = step == self.streaming.warmup_steps + _PERIOD_AFTER_LOCAL_STEPS
        return (is_compared(step) or is_last_check) and self.keeps_equal

    def checks_switch(self, step: int) -> bool:
        """Whether workers that differ after this step take their mean again.

        A program that has undone rounds, as by a trust region, also undoes a part of that mean.
        """
        is_recent = step < self.streaming.warmup_steps + _PERIOD_AFTER_LOCAL_STEPS
        return is_recent and self.was_local and self.keeps_equal

    def checks_bias(self, step: int) -> bool:
        """Whether ``MoreBits`` reviews the gradients of this step and of the one before."""
        if step not in _FIRST_BIAS_STEPS and step % _LATER_BIAS_STEPS:
            return False
        return self.setting.bits == 2 and self.averages_gradients and self.is_automatic

    def meets_in_synchronous_step(self, step: int) -> bool:
        """Whether buffers are averaged, and workers may join, after this step without a round."""
        is_due = self.meets_anyway and step % self.setting.buffer_period == 0
        return is_due and self.averages_gradients and not self.streaming.due(step)

    def companions_due(
        self, along: Sequence[Companion], step: int, last_met: int
    ) -> Sequence[Companion]:
        """What workers average after this step besides the parameters.

        Args:
            last_met: the step of the first fragment's last round, or of a later flush.
        """
        if self.meets_in_synchronous_step(step):
            return [companion for companion in along if is_buffers(companion)]
        if 0 not in self.streaming.leaving(step):
            return ()
        # A flush averages buffers, but shares no moments.
        setting, last_round = self.setting, step - self.streaming.period
        if not has_come_due(every(setting.buffer_period), last_met, step):
            # Exact state, as of schedule-free optimizers, would outweigh a compressed round.
            is_compressed = setting.period is not None and setting.bits is not None
            along = [] if is_compressed else [it for it in along if not is_buffers(it)]
        if self.moments is None or not setting.moment_period:
            return along
        shares_moments = has_come_due(every(setting.moment_period), last_round, step)
        return [*along, self.moments] if shares_moments else along

    def due(self, step: int) -> bool:
        """Whether the current setting needs a meeting after this step."""
        return (
            self.streaming.due(step)
            or self.meets_in_synchronous_step(step)
            or self.compares_workers(step)
            or self.checks_switch(step)
            or self.checks_bias(step)
            or (self.verify is not None and self.keeps_equal and self.verify.due(step))
        )

    @property
    def as_code(self) -> str:
        """The ``settings`` that repeat those so far."""
        past = ((step, it) for step, it in self.past.items() if step or it != Setting())
        return f"{{{', '.join(f'{step}: {it}' for step, it in past)}}}"

    @property
    def saved(self) -> dict[str, Any]:
        past = [[step, setting.options()] for step, setting in self.past.items()]
        return {"past": past, "since": self.streaming.warmup_steps}

    @saved.setter
    def saved(self, saved: Mapping[str, Any]) -> None:
        self.past = {step: Setting.of(options) for step, options in saved["past"]}
        self.restart(saved["since"])

    def __repr__(self) -> str:
        return "automatic"


def checked_settings(settings: object) -> dict[int, Setting] | None:
    """The argument ``settings``, sorted; raises TypeError or ValueError if it is invalid."""
    if settings is None:
        return None
    if not isinstance(settings, Mapping):
        raise TypeError(
            f"settings must be a dict by step, as {{0: dict(period=16, bits=8)}}, got {settings!r}"
        )
    # JSON and configuration files have strings as keys.
    steps = (int(it) if isinstance(it, str) and it.isdecimal() else it for it in settings)
    checked = [checked_count("every key of settings", step, at_least=0) for step in steps]
    return dict(sorted(zip(checked, map(Setting.of, settings.values()), strict=True)))


def stays_synchronous(synchronous: object, settings: Mapping[int, Setting] | None) -> bool:
    """The meaning of the argument ``synchronous``; None allows only the settings' local steps."""
    local = [setting for setting in (settings or {}).values() if setting.period is not None]
    if synchronous is None:
        return not local
    if checked_flag("synchronous", synchronous) and local:
        raise ValueError(
            f"synchronous=True allows no setting with a period, got {local[0]}: leave one out"
        )
    return bool(synchronous)
