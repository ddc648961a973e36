"""``AutoPolicy``: times the steps of ``AutoSGD``, and applies the current setting to them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from localsgd.comm import Codec
from localsgd.comm.codecs.levels import Levels
from localsgd.core.policy import Hold, StepPolicy
from localsgd.core.rule import Rule
from localsgd.store import Value
from localsgd.tuning.inner_optimizer import BiasCorrection, Damping
from localsgd.tuning.schedule import AutoSchedule
from localsgd.tuning.setting import Setting
from localsgd.tuning.stopwatch import Stopwatch


class AutoPolicy(StepPolicy):
    """The ``StepPolicy`` of ``AutoSGD``.

    Attributes:
        bias_correction: follows the changes of Adam's betas.
        before_step: called before each step of the inner optimizer, unless it is None.
    """

    adjusts = True
    before_step: Callable[[], None] | None = None

    def __init__(
        self,
        rule: Rule,
        plan: AutoSchedule,
        stopwatch: Stopwatch,
        switch_now: Callable[[Setting], None],
    ) -> None:
        """``switch_now`` begins a setting in the middle of a synchronous step."""
        super().__init__(rule.counting)
        self._plan = plan
        self._stopwatch = stopwatch
        self._switch_now, self._damping = switch_now, Damping()
        self.leaves_out_gradients = rule.guard.not_finite == "leave out"
        self.bias_correction = BiasCorrection()
        self._last_averaged: int | None = None
        rule.state.declare("peak rates", Value(self._damping, "peaks", missing=[]))
        rule.state.declare("last betas", Value(self.bias_correction, "last", missing=None))

    def before_gradients(self, hold: Hold) -> None:
        with self._counting.waiting():
            self._look_ahead(hold)

    def _look_ahead(self, hold: Hold) -> None:
        """In the first steps of a process, avoids gradients that would take far too long."""
        self._stopwatch.begin_pass()
        chooser, counting = self._plan.chooser, self._counting
        if chooser is None:
            return
        chooser.accumulates |= self._last_averaged == counting.step
        self._last_averaged = counting.step
        if not chooser.looks_ahead or self._plan.was_local:
            return
        if self._plan.setting.bits and not chooser.doubts_guess:
            return
        counting.comm.progress[0] = counting.step + 1 - counting.jumped
        setting = hold(chooser.check_guess if self._plan.setting.bits else chooser.look_ahead)
        chooser.end_look()
        if setting is not None:
            self._switch_now(setting)

    @property
    def averages_gradients(self) -> bool:
        return self._plan.averages_gradients

    @property
    def gradient_codec(self) -> Codec | Levels | None:
        return self._plan.setting.gradient_codec if self._plan.averages_gradients else None

    @contextmanager
    def communicating(self) -> Iterator[None]:
        # In local steps it stays within a host, and no setting would make it shorter.
        timed = nullcontext() if self._plan.setting.period else self._stopwatch.waiting()
        with self._counting.waiting(), timed:
            yield

    def adjusting(self, optim: Any) -> AbstractContextManager[None]:
        if self.before_step is not None:
            self.before_step()
        return self._damping.applied(optim, self._follow_setting(optim))

    def _follow_setting(self, optim: Any) -> Setting:
        setting = self._plan.inner_setting(self._counting.step)
        self.bias_correction.follow(optim, setting)
        return setting

    def record_rates(self, optim: Any) -> None:
        self._damping.record_rates(optim)

    def unadjusted(self) -> AbstractContextManager[None]:
        if self._plan.was_local:
            return self._damping.suspended()
        # The backward pass of a closure may begin the local steps.
        return self._damping.suspended(self._follow_setting)

    def end_step(self, step: int) -> None:
        if self._plan.chooser is not None:
            self._stopwatch.is_idle = self._counting.ledger.is_out_of_data
            self._plan.chooser.count(step)
