"""The base class of schedules that adapt the period to training.

In a round, all workers exchange reports, such as losses. Every rank then computes the next period
from all reports, so all get the same one. It is saved with the averager.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from localsgd.checks import checked_count, checked_number
from localsgd.comm.transports import current_group
from localsgd.core.schedules import Schedule

# Numbers that can be sent as JSON.
type Report = list[float]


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
