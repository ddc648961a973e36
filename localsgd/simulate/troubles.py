"""``Troubles``: how much of its training a job keeps if workers are sometimes slow, and fail.

Goodput is the number of steps per second that count, relative to as many workers that never fail,
are never slow, and communicate instantly. A worker is slow with probability p, by a factor k, for
longer than a period. While it trains, it fails at rate f, and is back after r seconds. With steps
of s seconds, l seconds of communication per step that nothing hides, and n workers:

    barrier     q = (1 - p)^n    A = 1 / (1 + n f r)    kept = exp(-x)            all wait for one
    decoupled   q = 1 - p        A = 1 / (1 + f r)      kept = x / (exp(x) - 1)   no worker waits

    speed   = q s / (s + l) + (1 - q) s / (k s + l)
    goodput = speed A kept                                x = f period s / speed

A worker that fails loses its steps since the last round, or since its last copy. With a barrier it
takes part again from the next round; otherwise it starts a new period at once.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

from localsgd.checks import checked_number, make_fields_plain

_UNITS = {"second": 1.0, "minute": 60.0, "hour": 3600.0, "day": 86400.0, "week": 604800.0}
_RATE = re.compile(r"(\d+\.?\d*|\.\d+)\s*/\s*(second|minute|hour|day|week)")
_SHARE = re.compile(r"(\d+\.?\d*|\.\d+)\s*:\s*(\d+\.?\d*|\.\d+)")


@dataclass(frozen=True)
class Troubles:
    """How often each worker fails or is slow, independently of the others.

    Attributes:
        failures_a_second: failures per second.
        recovery_s: seconds until the worker is back; with a barrier, all wait for it.
        slow_share: the share of time during which the worker is slow, in [0, 1].
        slowdown: how many times longer a step takes then, at least 1.

    Raises:
        TypeError, ValueError: for a number out of range.
    """

    failures_a_second: float = 0.0
    recovery_s: float = 0.0
    slow_share: float = 0.0
    slowdown: float = 1.0

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_number("failures_a_second", self.failures_a_second)
        checked_number("recovery_s", self.recovery_s)
        checked_number("slow_share", self.slow_share, at_most=1)
        checked_number("slowdown", self.slowdown, at_least=1.0)

    @classmethod
    def parse(
        cls, failures: str | None, recovery_s: float | None, stragglers: str | None
    ) -> Troubles | None:
        """Reads ``"2/day"``, a time in seconds, and ``"0.05:4"``, a share of time and a slowdown.

        Returns:
            None if all are None.

        Raises:
            ValueError: for a text of another form, or if only one of failures and recovery is
                given.
        """
        if failures is None and stragglers is None and recovery_s is None:
            return None
        if (failures is None) != (recovery_s is None):
            given = "failures" if recovery_s is None else "recovery"
            raise ValueError(f"failures and recovery must be given together, got only {given}")
        rate = share = None
        if failures is not None and (rate := _RATE.fullmatch(failures.strip())) is None:
            raise ValueError(f"failures must look like 2/day, or another unit, got {failures!r}")
        if stragglers is not None and (share := _SHARE.fullmatch(stragglers.strip())) is None:
            raise ValueError(
                "stragglers must look like 0.05:4, a share of the time and how many times longer "
                f"steps take then, got {stragglers!r}"
            )
        return cls(
            float(rate[1]) / _UNITS[rate[2]] if rate else 0.0,
            recovery_s or 0.0,
            *((float(share[1]), float(share[2])) if share else ()),
        )

    def goodput(
        self, step_time_s: float, lost_s: float, period: int, workers: int, *, waits: bool
    ) -> float:
        """The goodput of a method, in [0, 1].

        Args:
            lost_s: the time per step for communication that nothing hides, in seconds.
            period: steps from one round, or copy, to the next.
            workers: the number of workers.
            waits: whether all workers wait for a slow or failed one.
        """
        together = workers if waits else 1
        fast = (1 - self.slow_share) ** together
        slow_s = self.slowdown * step_time_s
        speed = fast * step_time_s / (step_time_s + lost_s)
        speed += (1 - fast) * step_time_s / (slow_s + lost_s)
        failures = self.failures_a_second
        lost = failures * period * step_time_s / speed
        kept = math.exp(-lost)
        if lost and not waits:
            # x / (exp(x) - 1), computed without exp(x), which may be too large.
            kept *= lost / -math.expm1(-lost)
        return speed * kept / (1 + together * failures * self.recovery_s)
