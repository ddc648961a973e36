"""Measures how long steps compute and wait, for the automatic choice."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median, median_low
from weakref import WeakKeyDictionary

import numpy as np

from localsgd.comm.compiled import Compiler
from localsgd.comm.contract import Array, Communicator


@dataclass
class _Totals:
    """The seconds that all optimizers of a worker have spent on measuring and switching, and on
    waiting. Otherwise two would take each other's probes and waits for computation.
    """

    paused_s: float = 0.0
    waited_s: float = 0.0


_TOTALS: WeakKeyDictionary[Communicator, _Totals] = WeakKeyDictionary()


class Stopwatch:
    """Times the steps of one worker while it is on.

    Attributes:
        laps: by step, the seconds that the worker computed and those that it waited.
        is_idle: whether the worker is out of data in the current step.
        synchronize: waits until a device has done its work.
    """

    def __init__(self, comm: Communicator) -> None:
        self._comm, self.laps = comm, dict[int, tuple[float, float]]()
        self.synchronize: Callable[[], None] = lambda: None
        # When the current step began, or None while the stopwatch is off; and all waits until then.
        self._since_s: float | None = None
        self._waited_s, self.is_idle, self._compiled = 0.0, False, 0
        # ``_contention`` at the beginning of the step, moved by what it has shown in waits.
        self._contention_s = np.zeros(3)

    def start(self, *, is_on: bool) -> None:
        """Begins a step."""
        self._compiled, self._since_s = Compiler.ended, self._now() if is_on else None
        if is_on:
            self._waited_s, self._contention_s = self._totals.waited_s, self._contention()

    def stop(self, step: int) -> None:
        """Records the step that has ended, if it was timed and no loop was compiled meanwhile."""
        is_usual = Compiler.begun == self._compiled or self._comm.simulated
        if self._since_s is not None and is_usual:
            seconds = self._now() - self._since_s
            displaced_s = max(0.0, float((self._contention() - self._contention_s).min()))
            waited_s = self._totals.waited_s - self._waited_s + displaced_s
            waited_s = seconds if self.is_idle else min(seconds, waited_s)
            self.laps[step] = rounded(seconds - waited_s), rounded(waited_s)
        self._since_s, self.is_idle = None, False

    @property
    def is_on(self) -> bool:
        return self._since_s is not None

    def add_wait(self, seconds: float) -> None:
        """Counts time that has just passed as communication."""
        self._totals.waited_s += seconds

    def clear(self) -> None:
        """Forgets all steps, also the current one."""
        self.laps, self._since_s = {}, None

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Counts a block as communication; blocks may be nested."""
        totals = self._totals
        before_s = totals.waited_s - self._now(is_exact=self._since_s is not None)
        contention_s = self._contention_s - self._contention()
        yield
        totals.waited_s = before_s + self._now(is_exact=self._since_s is not None)
        self._contention_s = contention_s + self._contention()

    def _contention(self) -> Array:
        """Three clocks that all run while communication takes the core from a timed step.

        They count while this thread waits for a core, others compute, and collectives run.
        """
        if self._since_s is not None and not self._comm.simulated:
            with suppress(OSError, IndexError):
                queued_s = 1e-9 * int(Path("/proc/thread-self/schedstat").read_text().split()[1])
                others_s = time.process_time() - time.thread_time()
                return np.array([queued_s, others_s, self._comm.traffic.seconds])
        return np.zeros(3)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """A block that counts as no time, on all stopwatches of this worker."""
        before_s = self.clock_s
        yield
        self._totals.paused_s = self._comm.computed() - before_s

    @property
    def clock_s(self) -> float:
        """A clock that stands still during pauses."""
        return self._comm.computed() - self._totals.paused_s

    @property
    def busy_s(self) -> float:
        """A clock that also stands still during waits."""
        return self.clock_s - self._totals.waited_s

    @property
    def _totals(self) -> _Totals:
        return _TOTALS.get(self._comm) or _TOTALS.setdefault(self._comm, _Totals())

    def _now(self, *, is_exact: bool = True) -> float:
        if is_exact:
            self.synchronize()
        return self.clock_s


def rounded(seconds: float) -> float:
    """With few digits, since laps cross the slow link as text."""
    return float(f"{seconds:.3g}")


@dataclass(frozen=True)
class Laps:
    """What the stopwatches of all ranks show for the same steps, in seconds per step.

    Attributes:
        count: the number of these steps.
        step_s: the mean computation of the slowest rank.
        wait_s: the mean wait of the rank that came last in each step, and waits only for the link.
        pace_s: the mean of the whole steps.
        usual_s: the median computation of each rank, in which a pause does not count.
    """

    count: int
    step_s: float = 0.0
    wait_s: float = 0.0
    pace_s: float = 0.0
    usual_s: Sequence[float] = ()

    @property
    def slowdown(self) -> float:
        """How many times as long as the others the slowest rank computes."""
        usual_s = median_low(self.usual_s)
        return max(self.usual_s) / usual_s if usual_s > 0 else 1.0

    @classmethod
    def of(cls, ranks: Sequence[Mapping[int, Sequence[float]]]) -> Laps:
        """From the ``laps`` of each rank."""
        steps = set(ranks[0]).intersection(*ranks)
        if not steps:
            return cls(0)
        computed = [[laps[step][0] for step in steps] for laps in ranks]
        wait_s = fmean(min(laps[step][1] for laps in ranks) for step in steps)
        pace_s = max(fmean(sum(laps[step]) for step in steps) for laps in ranks)
        # A clock may not show the steps of a tiny model.
        step_s = max(1e-6, *map(fmean, computed))
        return cls(len(steps), step_s, wait_s, pace_s, [*map(median, computed)])
