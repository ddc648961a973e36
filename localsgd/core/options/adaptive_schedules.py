"""Schedules that adapt the period to training.

In a round, all workers exchange reports, such as losses. Every rank then computes the next period
from all reports, so all get the same one. It is saved with the averager.
"""

from __future__ import annotations

import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

from localsgd.checks import checked_count, checked_number, name_of
from localsgd.comm.transports import current_group
from localsgd.core.schedules import Schedule

# Numbers that can be sent as JSON.
Report: TypeAlias = "list[float]"


class DecidingSchedule(ABC):
    """A round every ``period`` steps; the period may change after each.

    Attributes:
        period: the current number of steps per round.
        last_round: the step after which the last round took place; 0 before the first.

    A subclass may add its attributes to ``state_dict`` under their names; they are then loaded.
    """

    # The thread that will use it, until its first step.
    _waiting: threading.Thread | None = None

    def __init__(self, period: int, clock: Callable[[], float] = time.monotonic) -> None:
        """
        Args:
            clock: returns the time in seconds.
        """
        self.period = self._first_period = checked_count("period", period, at_least=1)
        self.last_round, self._clock = 0, _now if clock is time.monotonic else clock
        # The time of the last decision; None if it is not known.
        self._since: float | None = self._clock()

    def __getstate__(self) -> dict[str, Any]:
        # Threads cannot be copied, and a copy may be for another one.
        return {**vars(self), "_waiting": None}

    def restart(self) -> None:
        """Resets the schedule for a new training. Averagers call it."""
        before, self._waiting = self._waiting, threading.current_thread()
        if before not in (None, self._waiting) and before.is_alive():
            raise ValueError(
                f"each worker must have its own {type(self).__name__}, got one for several threads:"
                " create it in the function that every worker runs"
            )
        self._since = self._clock()
        if self.last_round:
            self.period, self.last_round = self._first_period, 0

    def due(self, step: int) -> bool:
        self._waiting = None
        past = step - self.last_round
        return past > 0 and past % self.period == 0

    @abstractmethod
    def report(self, step: int) -> Report:
        """This worker's report since the last round; called once per round."""

    @abstractmethod
    def next_period(self, step: int, reports: Sequence[Report]) -> int:
        """The next period, computed from the reports of all workers; the same on all ranks."""

    def decide(self, step: int, reports: Sequence[Report]) -> None:
        """Sets the next period after a round."""
        self.period = self.next_period(step, reports)
        self.last_round = step

    def state_dict(self) -> dict[str, Any]:
        """The current period, the last round, and the seconds since then, as JSON values."""
        elapsed_s = None if self._since is None else self._clock() - self._since
        return {"period": self.period, "last_round": self.last_round, "elapsed_s": elapsed_s}

    def checked_state(self, state_dict: Mapping[str, Any]) -> dict[str, Any]:
        """Returns a ``state_dict`` after checking that it can be loaded."""
        # Earlier releases and subclasses do not always save the seconds.
        keys = {*self.state_dict(), "elapsed_s"}
        if not isinstance(state_dict, Mapping) or {*state_dict, "elapsed_s"} != keys:
            raise ValueError(
                f"the state of a schedule must have {[*self.state_dict()]}, got {state_dict!r}"
            )
        checked_count("period", state_dict["period"], at_least=1)
        checked_count("last_round", state_dict["last_round"], at_least=0)
        if state_dict.get("elapsed_s") is not None:
            checked_number("elapsed_s", state_dict["elapsed_s"])
        return {"elapsed_s": None, **state_dict}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Loads a ``state_dict``."""
        saved = self.checked_state(state_dict)
        for name, value in saved.items():
            if hasattr(self, name):
                setattr(self, name, value)
        elapsed_s = saved["elapsed_s"]
        self._since = None if elapsed_s is None else self._clock() - elapsed_s


def _now() -> float:
    """The time by which the worker of this thread takes steps, which may be simulated."""
    group = current_group()
    return time.monotonic() if group is None else group.computed()


def is_fixed(schedule: object) -> bool:
    """Whether this is a schedule that depends only on the step."""
    return isinstance(schedule, Schedule) and not isinstance(schedule, DecidingSchedule)


class AdaComm(DecidingSchedule):
    """Shortens the period as the loss falls; it is set again every ``interval_s`` seconds.

        period = ceil(sqrt(F / F_0 · eta_0 / eta) · period_0)

    F is the mean loss that all workers have recorded since the last change of the period, F_0 that
    of the first round, and eta the learning rate. Without ``rate``, eta is ignored. If the result
    is not shorter than before and eta has not changed, the period is halved.

    Source: Wang and Joshi, Adaptive communication strategies (arXiv 1810.08313), section 4.
    """

    def __init__(
        self,
        period: int,
        interval_s: float = 60.0,
        *,
        rate: Callable[[int], float] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """
        Args:
            period: the steps of the first round.
            interval_s: seconds between two decisions, by the clock that is furthest ahead; 0
                decides after every round.
            rate: the learning rate as a function of the steps taken before, equal on all ranks.
            clock: returns the time in seconds.
        """
        super().__init__(period, clock)
        if rate is not None and not callable(rate):
            raise TypeError(f"rate must be a function of the step, got {rate!r}")
        self._interval_s = checked_number("interval_s", interval_s)
        self._rate = rate
        self._words = f"{period}, {self._interval_s:g}"
        self._first_loss, self._first_eta, self._eta = 0.0, 0.0, 0.0
        self._losses, self._count = 0.0, 0

    def restart(self) -> None:
        if self.last_round:
            self._begin()
        super().restart()

    def record_loss(self, loss: float) -> None:
        """Records the loss of a local step, a finite number of at least 0.

        Call it on all workers, at least once per round.
        """
        self._losses += checked_number("loss", loss)
        self._count += 1

    def report(self, step: int) -> Report:
        return [self._losses, self._count, self._clock() - (self._since or 0.0)]

    def next_period(self, step: int, reports: Sequence[Report]) -> int:
        count = sum(entry[1] for entry in reports)
        if min(entry[1] for entry in reports) == 0:
            raise ValueError(
                "record_loss(loss) must be called on every worker before a round, got no loss on "
                f"rank {[entry[1] for entry in reports].index(0)}"
            )
        loss = math.fsum(entry[0] for entry in reports) / count
        eta = 0.0 if self._rate is None else checked_number("the learning rate", self._rate(step))
        if self.last_round == 0:
            self._first_loss, self._first_eta, self._eta = loss, eta, eta
            self._begin()
            return self.period
        if max(entry[2] for entry in reports) < self._interval_s:
            return self.period
        # A loss or rate of 0 gives no ratio.
        of_loss = loss / self._first_loss if self._first_loss else 1.0
        of_rate = self._first_eta / eta if eta else 1.0
        period = max(1, math.ceil(math.sqrt(of_loss * of_rate) * self._first_period))
        if period >= self.period and eta == self._eta:
            period = max(1, self.period // 2)
        self._eta = eta
        self._begin()
        return period

    def _begin(self) -> None:
        self._losses, self._count, self._since = 0.0, 0, self._clock()

    def state_dict(self) -> dict[str, Any]:
        """The schedule's decisions, and this worker's losses and seconds since the last one."""
        return {
            **super().state_dict(),
            "first": [self._first_loss, self._first_eta],
            "eta": self._eta,
            "losses": [self._losses, self._count],
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        saved = self.checked_state(state_dict)
        for value in (*saved["first"], *saved["losses"]):
            checked_number("every saved number", value)
        count = checked_count("saved losses", saved["losses"][1], at_least=0)
        self._eta = checked_number("eta", saved["eta"])
        super().load_state_dict(saved)
        self._first_loss, self._first_eta = map(float, saved["first"])
        self._losses, self._count = float(saved["losses"][0]), count

    def __repr__(self) -> str:
        rate = "" if self._rate is None else f", rate={name_of(self._rate)}"
        return f"AdaComm({self._words}{rate})"


class Timed(DecidingSchedule):
    """Average about every ``seconds`` seconds, measured on the slowest worker.

        period = max(1, floor(seconds · steps of the last round / seconds of the slowest worker))

    The period grows at most ``growth`` times per round. The time of a step includes that of the
    round before it.
    """

    def __init__(
        self,
        seconds: float,
        *,
        first_period: int = 1,
        growth: int = 8,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """
        Args:
            seconds: the time from one round to the next, above 0.
            first_period: the steps of the first round, which measures the speed.
            growth: the largest factor between two periods, at least 2.
            clock: returns the time in seconds.
        """
        super().__init__(checked_count("first_period", first_period, at_least=1), clock)
        self._seconds = checked_number("seconds", seconds, above=0)
        self._growth = checked_count("growth", growth, at_least=2)

    def report(self, step: int) -> Report:
        since, self._since = self._since, self._clock()
        return [-1.0 if since is None else self._since - since]

    def next_period(self, step: int, reports: Sequence[Report]) -> int:
        if min(entry[0] for entry in reports) < 0:
            return self.period
        slowest_s, steps = max(entry[0] for entry in reports), step - self.last_round
        most = self.period * self._growth
        if slowest_s * most <= self._seconds * steps:
            return most
        return max(1, int(self._seconds * steps / slowest_s))

    def __repr__(self) -> str:
        first, growth = f"first_period={self._first_period}", f"growth={self._growth}"
        return f"Timed({self._seconds:g}, {first}, {growth})"
