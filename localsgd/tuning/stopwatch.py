"""``Stopwatch``: times the steps of one rank, and finds what they would take without a link."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from operator import sub
from typing import Any

from localsgd.comm.communicator import Communicator
from localsgd.tuning.setting import Setting
from localsgd.tuning.timeline import Activity, Timeline, Totals, timeline_of
from localsgd.tuning.timing import HISTORY_STEPS, Lap, kept_steps, summary

type _Clocks = Sequence[float]


@dataclass
class _Lap:
    """A step that is being timed.

    Attributes:
        contention_s: the stopwatch's ``_contention`` at first, moved by what waits have shown.
        before: the totals at its beginning, once the device has got there.
        begin_s, pass_s: the host's times at its beginning, and at that of its first pass.
    """

    contention_s: _Clocks
    begin_s: float
    pass_s: float | None = None
    before: Totals = field(default_factory=Totals)


class Stopwatch:
    """That of one optimizer.

    Attributes:
        setting, laps: the current one, and its last steps. A device adds a step when it has
            finished it; ``timeline.read()`` waits for that.
        is_idle: whether the worker is out of data in the current step.
    """

    _lap: _Lap | None

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self.is_idle = False
        self._history: deque[float] = deque(maxlen=HISTORY_STEPS)
        self.clear(Setting())

    @property
    def timeline(self) -> Timeline:
        return timeline_of(self._comm)

    def clear(self, setting: Setting) -> None:
        """Forgets the laps, also the current one; the next ones have this setting."""
        self.laps: deque[Lap] = deque(maxlen=kept_steps(setting))
        self._waits: deque[list[float]] = deque(maxlen=kept_steps(setting))
        self.setting = setting
        self._lap = None

    def start(self) -> None:
        self._start(self._contention())

    def _start(self, contention_s: _Clocks) -> None:
        self._lap = _Lap(contention_s, self._comm.now())
        self.timeline.read_later(self._lap.before.update)

    def begin_pass(self) -> None:
        """Call it when the host has prepared a batch, or at the latest before the average."""
        if self._lap is not None and self._lap.pass_s is None:
            self._lap.pass_s = self._comm.now()

    def stop(self, *, restarts: bool = False) -> None:
        """Records the step, if it was started.

        Args:
            restarts: whether to start the next step, with the same reading of the clocks.
        """
        lap = self._lap
        contention_s = self._contention()
        if lap is not None:
            displaced_s = max(0.0, min(_since(lap.contention_s, contention_s)))
            lost_s = math.inf if self.is_idle else displaced_s
            add = partial(self._add_lap, self.laps, lap.before, lost_s, self._stalled_s(lap))
            self.timeline.read_later(add)
        self._lap = None
        self.is_idle = False
        if restarts:
            self._start(contention_s)

    def summary(self) -> list[Any]:
        """What this rank contributes to a ``Timing``; waits for the device."""
        self.timeline.read()
        return summary([*self.laps], self.setting, [*self._waits], self._history)

    def _add_lap(
        self, laps: deque[Lap], before: Totals, lost_s: float, stalled_s: float, after: Totals
    ) -> None:
        """``lost_s`` is time without any wait in which the worker has not computed either."""
        whole_s = after.usual_s - before.usual_s
        busy_s = max(0.0, after.busy_s - before.busy_s - lost_s)
        # At best, host and device could work at the same time.
        bare_s = min(busy_s, max(stalled_s, busy_s - stalled_s))
        collectives_s = after[Activity.IN_COLLECTIVES] - before[Activity.IN_COLLECTIVES]
        self._history.append(bare_s)
        # The setting may have changed before the device has finished this step.
        if laps is self.laps:
            laps.append(Lap(whole_s, bare_s, whole_s - busy_s, collectives_s))
            self._waits.append(self.timeline.waits_since(before) if busy_s else [whole_s])

    def waiting(self) -> AbstractContextManager[None]:
        """A block with the communication of an ordinary step."""
        return self._doing(Activity.WAITING)

    def paused(self) -> AbstractContextManager[None]:
        """A block with rare communication, which no stopwatch of this worker counts."""
        return self._doing(Activity.PAUSED)

    def preparing(self) -> AbstractContextManager[None]:
        """A block that connects or probes, which counts as no time at all."""
        return self._doing(Activity.PREPARING)

    @contextmanager
    def _doing(self, activity: Activity) -> Iterator[None]:
        lap = self._lap
        if lap is None:
            with self.timeline.doing(activity):
                yield
            return
        contention_s = _since(lap.contention_s, self._contention())
        host_s = self._comm.now() - lap.begin_s
        with self.timeline.doing(activity):
            yield
        lap.contention_s = _since(contention_s, self._contention())
        if lap.pass_s is None:
            lap.begin_s = self._comm.now() - host_s

    def _stalled_s(self, lap: _Lap) -> float:
        """How long the device had no work: with compressed gradients, its host cannot run ahead."""
        if lap.pass_s is None or not (self.setting.gradient_codec and self.timeline.has_device):
            return 0.0
        return max(0.0, lap.pass_s - lap.begin_s)

    def _contention(self) -> _Clocks:
        """Three clocks that all run while a codec takes the core from a step.

        They count while this thread waits for a core, others compute, and collectives run.
        """
        if self.setting.bits and not (self._comm.simulated or self.timeline.has_device):
            others_s = time.process_time() - time.thread_time()
            return _queued_s(), others_s, self._comm.traffic.seconds
        return 0.0, 0.0, 0.0


def _since(before: _Clocks, now: _Clocks) -> _Clocks:
    return [*map(sub, now, before)]


def _queued_s() -> float:
    with suppress(OSError, IndexError), open("/proc/thread-self/schedstat", "rb", 0) as file:
        return 1e-9 * int(file.read(128).split()[1])
    return 0.0
