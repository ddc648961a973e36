"""``FullRate``: gives its own learning rate back to a program that changes its weights itself.

A setting may shorten the optimizer's steps, and let outer momentum make up for that. But the
momentum also multiplies what the program does between steps, so a proximal step or a decay would
become stronger, and lead to another solution.

The program gets its rate back after the first period, or within about 256 steps if its writes begin
later. Its period may then grow, too.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from localsgd.comm.communicator import Communicator
from localsgd.comm.waiting import ADVICE
from localsgd.tuning.forecast import Trainee
from localsgd.tuning.hyperparameters import with_full_rate
from localsgd.tuning.schedule import AutoSchedule
from localsgd.tuning.setting import Setting, can_continue

# Ranks ask each other after so many periods of a setting, and then once in so many steps.
_FIRST_PERIODS = (1, 4)
_LATER_STEPS = 256
_LABEL = "regular writes"
ADVICE[_LABEL] = "a worker that skips a step must call skip_step() instead of step()"


class FullRate:
    """Replaces the rule's settings that lower the rate, once any rank has seen regular writes.

    Attributes:
        is_needed: whether one has; equal on all ranks.
        sees_writes: whether this rank has, or None if rounds are about to restart. Whatever
            watches the weights provides this function.
    """

    def __init__(self, comm: Communicator, plan: AutoSchedule, trainee: Trainee) -> None:
        self._comm = comm
        self._plan = plan
        self._trainee = trainee
        self.is_needed = False
        self.sees_writes: Callable[[], bool | None] | None = None

    def review(self, step: int) -> Setting | None:
        """The setting that must replace the current one after this step, if any. Collective."""
        current = self._plan.setting
        if self.sees_writes is None or not self._lowers_rate(current):
            return None
        if not self.is_needed and self._is_due(step):
            seen = self._comm.collect_ranks(self.sees_writes(), label=_LABEL)
            self.is_needed = any(seen) and None not in seen
        return self.instead_of(current) if self.is_needed else None

    def instead_of(self, setting: Setting) -> Setting:
        """The setting itself, or the same rounds at the program's rate if that is needed."""
        if not (self.is_needed and self._lowers_rate(setting)):
            return setting
        trainee = self._trainee.among(self._comm.size, len(self._comm.topology.hosts))
        wanted = with_full_rate(setting, trainee)
        current = self._plan.setting
        if wanted == replace(current, continues=False):
            return current
        return replace(wanted, continues=can_continue(current, wanted))

    def _lowers_rate(self, setting: Setting) -> bool:
        return self._plan.is_automatic and setting.lr_factor < 1

    def _is_due(self, step: int) -> bool:
        """Only when a round starts, since a message would wait for one that is running."""
        period = self._plan.period
        periods, rest = divmod(step - self._plan.streaming.warmup_steps, period)
        return not rest and (periods in _FIRST_PERIODS or step % _LATER_STEPS < period)
