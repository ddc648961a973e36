"""What workers send when they compare their times, and what they all know afterwards."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any

from localsgd.comm.contract import Communicator, Request

LABEL = "the times of the last steps"
# A review times this many steps, or fewer long ones. The first step of a job is never timed.
MOST_STEPS = 32
TIMED_S = 4.0
# Workers compare their pace this often, or so that it takes a fiftieth of the time.
_GLANCE_S = 2.0
_GLANCE_IN_MEETINGS = 50
# The factor by which the pace must change for a review.
_PACE_MARGIN = 1.5


@dataclass(frozen=True)
class Clock:
    """What all ranks know of the time; durations are in seconds.

    Attributes:
        is_timed: whether the next meeting is a review.
        pace_s: the expected time per step, with waiting; 0 if it is unknown.
        left_s: the time until the next review, if the pace stays.
        doubt_s: for how long the setting has seemed unsuitable; None if it suits.
        total_s, steps: the time without waits, and the steps, since the last review or change of
            pace.
        debt_s: for how much longer than allowed workers have waited for rounds.
    """

    is_timed: bool = True
    pace_s: float = 0.0
    left_s: float = 0.0
    doubt_s: float | None = None
    total_s: float = 0.0
    steps: int = 0
    debt_s: float = 0.0

    def after(self, seconds: float, busy_s: float, steps: int) -> Clock:
        doubt_s = None if self.doubt_s is None else self.doubt_s + seconds
        total_s, left_s = self.total_s + busy_s, self.left_s - seconds
        steps += self.steps
        return replace(self, left_s=left_s, doubt_s=doubt_s, total_s=total_s, steps=steps)

    def at_pace(self, pace_s: float) -> Clock:
        """If the pace has changed, a review is due, in which earlier steps do not count."""
        if self.pace_s / _PACE_MARGIN <= pace_s <= self.pace_s * _PACE_MARGIN:
            return self
        return replace(self, pace_s=pace_s, left_s=0.0, total_s=0.0, steps=0)

    def planned(self, meeting_s: float) -> tuple[Clock, int]:
        """The clock until the next meeting, and the steps until then."""
        pace_s = max(1e-6, self.pace_s)
        if self.left_s <= TIMED_S:
            return replace(self, is_timed=True), timed_steps(TIMED_S, pace_s)
        seconds = min(max(_GLANCE_S, _GLANCE_IN_MEETINGS * meeting_s), self.left_s)
        return replace(self, is_timed=False), math.ceil(seconds / pace_s)


def timed_steps(seconds: float, pace_s: float) -> int:
    return min(MOST_STEPS, max(2, math.ceil(seconds / pace_s)))


class Message:
    """A rank's times, which all ranks exchange at once or in the background."""

    def __init__(self, own: list[Any]) -> None:
        self._own, self._of_ranks = own, list[Any]()
        self._request: Request | None = None

    def start(self, comm: Communicator) -> None:
        if self._request is None and not self._of_ranks:
            self._request = comm.start(self._exchange)

    def of_ranks(self, comm: Communicator) -> list[Any]:
        """Collective, unless it has started."""
        if self._request is not None:
            self._request.wait()
        elif not self._of_ranks:
            self._exchange(comm)
        return self._of_ranks

    def _exchange(self, comm: Communicator) -> None:
        self._of_ranks = comm.collect_ranks(self._own, label=LABEL)

    def __getstate__(self) -> dict[str, Any]:
        if self._request is not None:
            self._request.wait()
        return {**vars(self), "_request": None}
