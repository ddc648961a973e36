"""``Restarts``: starts the rounds again on all ranks at the same step, after one has seen a write.

A rank whose weights are *stale* sends NaN in its next round. That round fails on all ranks at the
same step, and only then do they tell each other what they have seen. So a healthy training sends no
extra message, and does not wait for its device. The exception is a round that cannot fail in this
way, because it blocks or has another guard: before it, the ranks ask each other.

A checkpoint leaves out a round that has failed. A job that resumes from it is still stale, and so
starts its rounds again one period later than an uninterrupted one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from localsgd.arrays import Arena
from localsgd.comm import NotFiniteError
from localsgd.comm.support.log import log
from localsgd.comm.waiting import ADVICE
from localsgd.store import Owner
from localsgd.tuning.rule import Tuned
from localsgd.tuning.states import State

_LABEL = "writes to the weights"
# A worker that has skipped a step without saying so is missed before the round.
ADVICE[_LABEL] = ADVICE["round of fragment"]


class Watcher(Protocol):
    """Whatever watches this rank's weights."""

    is_stale: bool

    def has_finite_weights(self) -> bool: ...

    def recover(self) -> None:
        """Gives all workers their mean, and calls ``start_again`` unless rounds end. Collective."""


def can_fail_by_nan(rule: Tuned) -> bool:
    """False for a blocking round, which may work in the parameters' own memory."""
    return rule.plan.setting.delay > 0 and rule.guard.not_finite == "raise"


class Restarts:
    """Runs the averager's work, and lets the watcher recover if needed. All of it is collective."""

    def __init__(self, rule: Tuned, watcher: Watcher, *, repairs_nan: bool) -> None:
        """``repairs_nan``: whether the watcher also recovers from NaN in the program's weights."""
        self._rule = Owner(rule)
        self._watcher = Owner(watcher)
        self._repairs_nan = repairs_nan
        self._has_logged = False

    def meet(self, count_step: Callable[[], object], *, asks: bool) -> None:
        """Counts a step after which the averager is due.

        Args:
            count_step: lets the averager do that, with its rounds or its switch.
            asks: whether the workers first ask each other, since this round cannot fail by NaN.
        """
        rule = self._rule()
        step = rule.step + 1
        is_paused = rule.switch.state is State.PAUSED
        if is_paused or (asks and rule.plan.setting.period and self._is_needed()):
            rule.counting.count_batch()
            rule.count_step()
            self._watcher().recover()
        elif not self._succeeds(count_step):
            rule.counting.step = step
            self._watcher().recover()

    def run(self, work: Callable[[], object]) -> None:
        """Runs something of the averager that counts no step, and may end with a failed round."""
        if not self._succeeds(work):
            self._watcher().recover()

    def settle(self, apply_all: Callable[[], object]) -> None:
        """Applies running rounds by ``apply_all``, and recovers if the next one would fail."""
        if not self._succeeds(apply_all) or self._is_needed():
            self._watcher().recover()

    def start_again(self, arenas: Sequence[Arena], *, logs: bool = True) -> None:
        """Begins new rounds from equal weights; rank 0 logs the first restart."""
        rule = self._rule()
        rule.restart(arenas)
        if logs and not self._has_logged and rule.comm.rank == rule.comm.part == 0:
            log.info(
                f"after step {rule.step}, rounds start again from the mean of the workers, "
                "since weights had NaN or were changed outside of optimizer.step(). Each such "
                "restart may send the whole model"
            )
        self._has_logged |= logs

    def _succeeds(self, work: Callable[[], object]) -> bool:
        """False if a round has failed, and a restart must follow."""
        try:
            work()
        except NotFiniteError:
            if self._repairs_nan or self._is_needed():
                return False
            raise
        return True

    def _is_needed(self) -> bool:
        comm = self._rule().comm
        with self._rule().policy.communicating():
            if not any(comm.collect_ranks(self._watcher().is_stale, label=_LABEL)):
                return False
        if self._repairs_nan:
            return True
        if all(comm.collect_ranks(self._watcher().has_finite_weights(), label="finite weights")):
            return True
        self._watcher().is_stale = False
        return False
