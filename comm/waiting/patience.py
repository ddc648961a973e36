"""``Patience``: how long a rank waits for others before it prints a message or raises an error.

Without a given deadline, both times depend on how long recent waits and computations were: a rank
that itself computes for minutes between two collectives must allow others the same. The second
longest time counts, since a single one may be a first checkpoint, or the end of a pause. Long times
count for longer: they lose half of their weight after sixteen times their own length.
"""

from __future__ import annotations

import math
import os
from dataclasses import dataclass, replace
from typing import Literal, get_args

type OnLate = Literal["fail", "wait"]

# Before the first checkpoint, compilation or validation, nothing is known about their duration.
DEADLINE_S, _SAY_S = 600.0, 30.0
# For jobs that can continue without a rank. A user who stops a rank for longer does not need it.
_STOPPED_S = 30.0
# The first message comes after this time at the latest, however long rounds are.
_SILENT_S = 300.0
_TIMES_USUAL = 5.0
_HALVED_AFTER = 16.0


@dataclass(frozen=True)
class Patience:
    """The user's settings for waiting.

    Attributes:
        deadline_s: the longest time that a rank waits; None derives it from recent waits.
        on_late: what happens then: ``"fail"`` raises RankFailure, ``"wait"`` waits forever.
        stopped_s: in a fault-tolerant job, how long a rank may be stopped by a signal, at most
            until the deadline.
    """

    deadline_s: float | None = None
    on_late: OnLate = "fail"
    stopped_s: float = _STOPPED_S

    def __post_init__(self) -> None:
        if self.deadline_s is not None and not self.deadline_s > 0:
            raise ValueError(f"deadline_s must be above 0 seconds, got {self.deadline_s}")
        if self.on_late not in get_args(OnLate.__value__):
            raise ValueError(
                f"on_late must be one of {get_args(OnLate.__value__)}, got {self.on_late!r}"
            )

    @classmethod
    def of(cls, deadline_s: float | None, on_late: OnLate | None) -> Patience:
        """The arguments, or else ``LOCALSGD_DEADLINE_S`` and ``LOCALSGD_ON_LATE``.

        ``LOCALSGD_STOPPED_S`` determines how long a rank may be stopped.
        """
        if deadline_s is None:
            deadline_s = _seconds("LOCALSGD_DEADLINE_S")
        if on_late is None:
            on_late = _named(os.environ.get("LOCALSGD_ON_LATE") or "fail")
        stopped_s = _seconds("LOCALSGD_STOPPED_S")
        return cls(deadline_s, on_late, _STOPPED_S if stopped_s is None else stopped_s)

    @classmethod
    def of_job(cls) -> Patience:
        """For the start and the end of a job, which have a deadline only if the user has set one.

        A rank may prepare data for an hour before its first collective, or upload a model after its
        last one.
        """
        patience = cls.of(None, None)
        return patience if patience.deadline_s else replace(patience, on_late="wait")

    def say_after_s(self, usual_s: float) -> float:
        """How long a rank waits before it prints a message, if waits usually take ``usual_s``."""
        seconds = min(max(_SAY_S, usual_s), _SILENT_S)
        return seconds if self.deadline_s is None else min(seconds, self.deadline_s / 2)

    def fail_after_s(self, usual_s: float) -> float:
        """How long a rank waits at most, if waits usually take ``usual_s``."""
        if self.on_late == "wait":
            return math.inf
        if self.deadline_s is not None:
            return self.deadline_s
        return max(DEADLINE_S, _TIMES_USUAL * usual_s)

    def stopped_after_s(self) -> float:
        """How long a rank may be stopped in a fault-tolerant job."""
        fail_after_s = self.fail_after_s(0.0)
        return min(self.stopped_s, fail_after_s) if math.isfinite(fail_after_s) else math.inf


class Usual:
    """The usual duration of waits, derived from recent ones."""

    def __init__(self) -> None:
        self._longest: list[tuple[float, float]] = []

    def note(self, seconds: float, now: float) -> None:
        """Notes that something took ``seconds`` and has just ended."""
        # Shorter times change nothing.
        if seconds > _SAY_S:
            self._longest.append((seconds, now))
            self._longest.sort(key=lambda entry: _worth(entry, now), reverse=True)
            del self._longest[2:]

    def seconds(self, now: float) -> float:
        """The second longest recent time, weighted by its age; 0 if there are fewer than two."""
        return _worth(self._longest[1], now) if self._longest[1:] else 0.0


def _worth(entry: tuple[float, float], now: float) -> float:
    seconds, noted_at = entry
    return float(seconds * 0.5 ** ((now - noted_at) / (_HALVED_AFTER * seconds)))


def _seconds(name: str) -> float | None:
    """The value of an environment variable in seconds; None if it is not set."""
    text = os.environ.get(name)
    if not text:
        return None
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not seconds > 0:
        raise ValueError(f"{name} must be seconds above 0, got {text!r}")
    return seconds


def _named(text: str) -> OnLate:
    for known in get_args(OnLate.__value__):
        if text == known:
            return known  # type: ignore[no-any-return]  # get_args has no types
    raise ValueError(f"LOCALSGD_ON_LATE must be one of {get_args(OnLate.__value__)}, got {text!r}")
