"""``AdaComm`` and ``Timed``: schedules that adapt the period to training."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from localsgd.checks import checked_count, checked_number, name_of
from localsgd.core.deciding import DecidingSchedule, Report
from localsgd.core.deciding import _now as _now  # Pickles of 0.10.0 name it beside these classes.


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
