"""Schedules that depend only on the number of local steps.

All raise TypeError or ValueError for an argument that is not of the right type or out of its range.

So all ranks decide alike, and a resumed run only needs the step. There are two conventions: papers
average after steps p, 2p, … (``every``); PyTorch first averages directly after the first step past
the warm-up (``post_local`` and ``aligned``).

Sources: Stich, Local SGD (arXiv 1805.09767); Lin et al., post-local SGD (arXiv 1808.07217);
torch.distributed.algorithms.model_averaging (PyTorch 2.13); Douillard et al., Streaming DiLoCo
(arXiv 2501.18512), Algorithm 2; Gu et al., A quadratic synchronization rule (arXiv 2310.14423).
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from threading import Lock
from typing import Protocol, runtime_checkable

from localsgd.checks import checked_count, checked_number, make_fields_plain, name_of, words_of
from localsgd.comm.communicator import Communicator

# A period that never ends, for a learning rate of 0.
_NEVER = 1 << 62
# Workers in threads may share a schedule.
_LOCK = Lock()


@runtime_checkable
class Schedule(Protocol):
    """Decides after which local steps the workers average."""

    def due(self, step: int) -> bool:
        """Whether a round follows local step number ``step``, counted from 1."""


def check_is_schedule(schedule: object) -> None:
    if not isinstance(schedule, Schedule):
        raise TypeError(f"schedule must have due(step), as every(8) has, got {schedule!r}")


class Foreseeable:
    """A built-in schedule that never changes, so that an averager need not ask it in each step."""

    warmup_steps: int

    def next_due(self, step: int) -> int:
        """The first step after this one that is due."""
        raise NotImplementedError


class InLevels(Foreseeable):
    """A schedule whose rounds are those of several levels of groups, the largest first."""

    def level_due(self, step: int) -> int | None:
        """The number of the level that has a round after this step, or None."""
        raise NotImplementedError

    def groups(self, comm: Communicator) -> list[Communicator]:
        """This worker's group at every level. Collective."""
        raise NotImplementedError


@dataclass(frozen=True)
class _Periodic(Foreseeable):
    """Due after each synchronous step, after step ``first``, and then every ``period`` steps."""

    words: str
    period: int
    first: int
    synchronous_steps: int = 0
    warmup_steps: int = 0

    def due(self, step: int) -> bool:
        if step <= self.synchronous_steps:
            return step >= 1
        return step >= self.first and (step - self.first) % self.period == 0

    def next_due(self, step: int) -> int:
        if step < self.synchronous_steps:
            return max(1, step + 1)
        if step < self.first:
            return self.first
        return step + self.period - (step - self.first) % self.period

    def last_due(self, step: int) -> int:
        """The step from which the period counts that is running after this one."""
        if step <= self.synchronous_steps:
            return step
        if step < self.first:
            return min(step, max(0, self.first - self.period))
        return step - (step - self.first) % self.period

    def __repr__(self) -> str:
        return self.words


@dataclass(frozen=True)
class _When:
    function: Callable[[int], bool]
    warmup_steps: int

    def due(self, step: int) -> bool:
        return bool(self.function(step))

    def __repr__(self) -> str:
        return f"when({name_of(self.function)}, warmup_steps={self.warmup_steps})"


@dataclass(frozen=True)
class _AfterStart:
    """Follows another schedule once the synchronous steps or the warm-up have ended."""

    schedule: Schedule
    synchronous_steps: int
    warmup_steps: int

    def due(self, step: int) -> bool:
        if step <= self.synchronous_steps:
            return step >= 1
        return step > self.warmup_steps and self.schedule.due(step)

    def __repr__(self) -> str:
        name = "warmup_steps" if self.warmup_steps else "synchronous_steps"
        return f"{words_of(self.schedule)} with {name}={getattr(self, name)}"


def every(
    period: int, *, synchronous_steps: int = 0, warmup_steps: int = 0, after: int = 0
) -> Schedule:
    """Average after steps p, 2p, 3p, …, where p is the period.

    With ``synchronous_steps`` s the workers also average after each of steps 1 to s; then follow
    steps s+p, s+2p, …. ``every(1)`` is synchronous SGD. With ``warmup_steps`` w the first rounds
    are after steps w+p, w+2p, …; during the warm-up, use a gradient stage to average gradients.
    With ``after`` a, rounds follow steps a+p, a+2p, …. If ``every(p)`` without these options
    replaces an averager's schedule, it counts from the last round.

    >>> [step for step in range(1, 13) if every(4).due(step)]
    [4, 8, 12]
    >>> [step for step in range(1, 13) if every(4, synchronous_steps=3).due(step)]
    [1, 2, 3, 7, 11]
    >>> [step for step in range(1, 13) if every(4, warmup_steps=3).due(step)]
    [7, 11]
    >>> [step for step in range(1, 13) if every(3, after=5).due(step)]
    [8, 11]

    ``period`` must be at least 1, and at most one of the others may be above 0.
    """
    synchronous, warmup = checked_start(synchronous_steps, warmup_steps)
    period = checked_count("period", period, at_least=1)
    start = f", synchronous_steps={synchronous}" if synchronous else ""
    start += f", warmup_steps={warmup}" if warmup else ""
    after = checked_count("after", after, at_least=0)
    if after and start:
        raise ValueError(f"after must be 0 if there are first steps, got after={after}{start}")
    start += f", after={after}" if after else ""
    first = synchronous + warmup + after + period
    return _Periodic(f"every({period}{start})", period, first, synchronous, warmup)


def checked_start(synchronous_steps: int, warmup_steps: int) -> tuple[int, int]:
    """Returns both numbers of steps after checking them."""
    synchronous = checked_count("synchronous_steps", synchronous_steps, at_least=0)
    warmup = checked_count("warmup_steps", warmup_steps, at_least=0)
    if synchronous and warmup:
        raise ValueError(
            f"one of synchronous_steps and warmup_steps must be 0, got {synchronous} and {warmup}"
        )
    return synchronous, warmup


def after_start(schedule: Schedule, synchronous_steps: int, warmup_steps: int) -> Schedule:
    """The schedule with these first steps, which it also counts."""
    return _AfterStart(schedule, *checked_start(synchronous_steps, warmup_steps))


def from_last_round(schedule: Schedule, current: Schedule, step: int, settled: int) -> Schedule:
    """Lets a plain ``every(p)`` that is set after this step count from the last round.

    Args:
        settled: the step of the last round or flush, for schedules that cannot tell.
    """
    if not isinstance(schedule, _Periodic) or schedule != every(schedule.period):
        return schedule
    last = current.last_due(step) if isinstance(current, _Periodic) else min(step, settled)
    # The remainder gives the same rounds, also if the program sets the step back.
    return every(schedule.period, after=last % schedule.period)


def parsed_every(words: object) -> Schedule | None:
    """The result of ``every`` with this description; None for other schedules."""
    pattern = r"every\((\d+)(?:, (synchronous_steps|warmup_steps|after)=(\d+))?\)"
    match = re.fullmatch(pattern, str(words))
    if match is None:
        return None
    period, option, steps = match.groups()
    return every(int(period), **({option: int(steps)} if option else {}))


def post_local(period: int, warmup_steps: int = 0) -> Schedule:
    """Average after steps w+1, w+1+p, w+1+2p, …, as PyTorch's ``PeriodicModelAverager``.

    No parameters are averaged in the first ``warmup_steps`` steps, in which gradients should be.
    The first average follows the first step after them.

    >>> [step for step in range(1, 13) if post_local(4, warmup_steps=2).due(step)]
    [3, 7, 11]
    """
    warmup_steps = checked_count("warmup_steps", warmup_steps, at_least=0)
    period, words = checked_count("period", period, at_least=1), f"warmup_steps={warmup_steps}"
    first = warmup_steps + 1
    return _Periodic(f"post_local({period}, {words})", period, first, 0, warmup_steps)


def aligned(period: int, warmup_steps: int = 0) -> Schedule:
    """Average after steps 1+k, where k is a multiple of ``period`` and at least ``warmup_steps``.

    This is the schedule of PyTorch's ``HierarchicalModelAverager``. It does not shift with the
    warm-up, so rounds of a long period coincide with rounds of every period that divides it.

    >>> [step for step in range(1, 13) if aligned(4, warmup_steps=2).due(step)]
    [5, 9]
    """
    warmup_steps = checked_count("warmup_steps", warmup_steps, at_least=0)
    period, words = checked_count("period", period, at_least=1), f"warmup_steps={warmup_steps}"
    first = 1 + -(-warmup_steps // period) * period
    return _Periodic(f"aligned({period}, {words})", period, first, 0, warmup_steps)


def when(function: Callable[[int], bool], warmup_steps: int = 0) -> Schedule:
    """Average after the steps for which ``function(step)`` is true.

    The function must depend only on the step and be equal on all ranks. ``warmup_steps`` does not
    change it; it tells a gradient stage for how many steps to average gradients over all workers.

    >>> doubling = when(lambda step: step & (step - 1) == 0)
    >>> [step for step in range(1, 20) if doubling.due(step)]
    [1, 2, 4, 8, 16]
    """
    if not callable(function):
        raise TypeError(f"function must be a function of the step, got {function!r}")
    return _When(function, checked_count("warmup_steps", warmup_steps, at_least=0))


@dataclass(frozen=True)
class _Quadratic:
    base: int
    alpha: float
    rate: Callable[[int], float]
    power: float
    total_steps: int | None
    synchronous_steps: int
    warmup_steps: int
    # The steps after which a round is due, as far as they have been computed.
    _rounds: list[int] = field(default_factory=list, compare=False, repr=False)
    # The last step that was looked at, and the highest rate since the last round.
    _seen: list[float] = field(default_factory=lambda: [0, 0.0], compare=False, repr=False)

    def due(self, step: int) -> bool:
        if 1 <= step <= self.synchronous_steps:
            return True
        if not self._rounds:
            self._rounds.append(self.synchronous_steps or self.warmup_steps)
            self._seen[0] = self._rounds[0]
        with _LOCK:
            while self._seen[0] < step:
                self._take_step()
        # The steps are sorted.
        place = bisect_left(self._rounds, step)
        return place > 0 and place < len(self._rounds) and self._rounds[place] == step

    def _take_step(self) -> None:
        before, highest = int(self._seen[0]), self._seen[1]
        highest = max(highest, checked_number("the learning rate", self.rate(before)))
        taken = before + 1 - self._rounds[-1]
        wanted = math.inf if highest == 0 else (self.alpha / highest) ** self.power
        if (
            taken >= max(self.base, math.floor(min(wanted, _NEVER)))
            or before + 1 == self.total_steps
        ):
            self._rounds.append(before + 1)
            highest = 0.0
        self._seen[:] = before + 1, highest

    def __repr__(self) -> str:
        words = [str(self.base), str(self.alpha), name_of(self.rate), f"power={self.power}"]
        for name in ("total_steps", "synchronous_steps", "warmup_steps"):
            if getattr(self, name):
                words.append(f"{name}={getattr(self, name)}")
        return f"quadratic({', '.join(words)})"


def quadratic(
    base: int,
    alpha: float,
    rate: Callable[[int], float],
    *,
    power: float = 2.0,
    total_steps: int | None = None,
    synchronous_steps: int = 0,
    warmup_steps: int = 0,
) -> Schedule:
    """Average less often as the learning rate falls.

    A round has ``max(base, floor((alpha / eta)^power))`` steps, where eta is the highest learning
    rate in it: usually that of its first step. If rates rise, as in a warm restart, the round is
    shorter.

    The schedule depends only on the step, so all ranks decide alike and nothing needs to be saved.

    >>> falling = quadratic(4, 0.0175, lambda step: 0.008 if step < 8 else 0.004)
    >>> [step for step in range(1, 50) if falling.due(step)]
    [4, 8, 27, 46]

    Args:
        base: the minimum number of steps in a round, at least 1.
        alpha: above 0; the paper uses 0.0175 with a peak rate of 0.008.
        rate: the learning rate as a function of the steps taken before, as in ``lambda step:
            lr.cosine(1000).at(step, 0.008)``; equal on all ranks.
        power: the exponent, above 0; the paper recommends 2 and compares it with 1 and 3.
        total_steps: the step after which the last round takes place.
        synchronous_steps, warmup_steps: as in ``every``.
    """
    if not callable(rate):
        raise TypeError(f"rate must be a function of the step, got {rate!r}")
    return _Quadratic(
        checked_count("base", base, at_least=1),
        checked_number("alpha", alpha, above=0),
        rate,
        checked_number("power", power, above=0),
        None if total_steps is None else checked_count("total_steps", total_steps, at_least=1),
        *checked_start(synchronous_steps, warmup_steps),
    )


@dataclass(frozen=True)
class Streaming:
    """Starts a round for each fragment every ``period`` steps, and applies it ``delay`` steps
    later.

    The round of fragment p starts after the steps s with ``(s - p · period // fragments) % period
    == 0``, counted from the end of the synchronous steps or the warm-up.

    Attributes:
        period: steps from one round of a fragment to its next.
        fragments: the number of fragments.
        delay: steps from the start of a round until its result is applied.
        synchronous_steps: the number of first steps after each of which all parameters are
            averaged.
        warmup_steps: the number of first steps without an average; after the last of them all
            parameters are averaged once.
    """

    period: int
    fragments: int
    delay: int = 0
    synchronous_steps: int = 0
    warmup_steps: int = 0

    def __post_init__(self) -> None:
        make_fields_plain(self)
        checked_count("period", self.period, at_least=1)
        checked_count("fragments", self.fragments, at_least=1)
        checked_count("delay", self.delay, at_least=0)
        if self.fragments > self.period:
            raise ValueError(
                f"fragments must be at most the period, {self.period}, got {self.fragments}"
            )
        if self.delay > self.period:
            raise ValueError(f"delay must be at most the period, {self.period}, got {self.delay}")
        checked_start(self.synchronous_steps, self.warmup_steps)

    @property
    def initial_steps(self) -> int:
        """The number of steps before streaming begins."""
        return self.synchronous_steps or self.warmup_steps

    def of_all(self, step: int) -> bool:
        """Whether all parameters are averaged after this step, before streaming begins."""
        return 1 <= step <= self.synchronous_steps or 1 <= step == self.warmup_steps

    def leaving(self, step: int) -> Sequence[int]:
        """The fragments whose rounds start after this step."""
        since = step - self.initial_steps
        if since < 1:
            return ()
        # Fragment i leaves at the offset i · period // fragments, so at most one does.
        offset = since % self.period
        index = -(-offset * self.fragments // self.period)
        return [index] if index * self.period // self.fragments == offset else []

    def arriving(self, step: int) -> Sequence[int]:
        """The fragments whose results are applied after this step."""
        return self.leaving(step - self.delay)

    def due(self, step: int) -> bool:
        return self.of_all(step) or bool(self.leaving(step) or self.arriving(step))
