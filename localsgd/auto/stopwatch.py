"""Measures how long steps compute and wait, for the automatic choice."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean, median, median_low

import numpy as np

from localsgd.auto.timeline import Activity, Timeline, Totals, timeline_of
from localsgd.comm.compiled import Compiler
from localsgd.comm.contract import Array, Communicator


@dataclass
class _Lap:
    """A step that is being timed.

    Attributes:
        compiled: ``Compiler.ended`` at its beginning.
        contention_s: the stopwatch's ``_contention`` then, moved by what it has shown in waits.
        before: the totals at its beginning, once the device has got there.
    """

    compiled: int
    contention_s: Array
    before: Totals = field(default_factory=Totals)


class Stopwatch:
    """Times the steps of one optimizer while it is on.

    Attributes:
        laps: by step, the seconds that the worker computed and those that it waited. A device adds
            a step when it has finished it; ``timeline.read()`` waits for that.
        is_idle: whether the worker is out of data in the current step.
    """

    # Pickles of earlier releases do not have it.
    _lap: _Lap | None = None

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.laps: dict[int, tuple[float, float]] = {}
        self.is_idle = False

    @property
    def timeline(self) -> Timeline:
        return timeline_of(self._comm)

    def start(self, *, is_on: bool) -> None:
        """Begins a step."""
        self._lap = None
        if is_on:
            self._lap = _Lap(Compiler.ended, self._contention())
            self.timeline.read_later(self._lap.before.update)

    def stop(self, step: int) -> None:
        """Records the step that has ended, if it was timed and no loop was compiled meanwhile."""
        lap = self._lap
        if lap is not None and not self.timeline.has_compiled_since(lap.compiled):
            displaced_s = max(0.0, float((self._contention() - lap.contention_s).min()))
            lost_s = math.inf if self.is_idle else displaced_s
            self.timeline.read_later(partial(_add_lap, self.laps, step, lap.before, lost_s))
        self._lap = None
        self.is_idle = False

    def clear(self) -> None:
        """Forgets all steps, also the current one."""
        self.laps = {}
        self._lap = None

    def waiting(self) -> AbstractContextManager[None]:
        """A block with the communication of an ordinary step."""
        return self._doing(Activity.WAITING)

    def paused(self) -> AbstractContextManager[None]:
        """A block with rare communication, which no stopwatch of this worker counts."""
        return self._doing(Activity.PAUSED)

    def preparing(self) -> AbstractContextManager[None]:
        """A block that connects, compiles or probes, which counts as no time at all."""
        return self._doing(Activity.PREPARING)

    @contextmanager
    def _doing(self, activity: Activity) -> Iterator[None]:
        lap = self._lap
        before_s = None if lap is None else lap.contention_s - self._contention()
        with self.timeline.doing(activity):
            yield
        if lap is not None and before_s is not None:
            lap.contention_s = before_s + self._contention()

    def _contention(self) -> Array:
        """Three clocks that all run while communication takes the core from a timed step.

        They count while this thread waits for a core, others compute, and collectives run.
        """
        if not (self._comm.simulated or self.timeline.has_device):
            with suppress(OSError, IndexError):
                queued_s = 1e-9 * int(Path("/proc/thread-self/schedstat").read_text().split()[1])
                others_s = time.process_time() - time.thread_time()
                return np.array([queued_s, others_s, self._comm.traffic.seconds])
        return np.zeros(3)


def _add_lap(
    laps: dict[int, tuple[float, float]], step: int, before: Totals, lost_s: float, after: Totals
) -> None:
    """``lost_s`` is time without any wait in which the worker has not computed either."""
    computed_s = max(0.0, after.busy_s - before.busy_s - lost_s)
    laps[step] = rounded(computed_s), rounded(after.usual_s - before.usual_s - computed_s)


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
