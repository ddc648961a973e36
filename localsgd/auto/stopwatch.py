"""Measures what steps and communication take, for the automatic choice."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from statistics import median

import numpy as np

from localsgd.comm import Codec
from localsgd.comm.contract import Communicator

_LABEL = "a measurement of the link"
_FEWEST_VALUES = 64
_MOST_VALUES = 1 << 24
# A probe grows until it takes this long, and several times as long as the smallest.
_ENOUGH_S, _ENOUGH_LATENCIES = 0.02, 4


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
        # When the current step began; None while the stopwatch is off.
        self._since_s: float | None = None
        self._waited_s, self.is_idle = 0.0, False

    def start(self, *, is_on: bool) -> None:
        """Begins a step."""
        self._since_s, self._waited_s = self._now() if is_on else None, 0.0

    def stop(self, step: int) -> None:
        """Records the step that has ended, if it was timed."""
        if self._since_s is not None:
            seconds = self._now() - self._since_s
            waited_s = seconds if self.is_idle else self._waited_s
            self.laps[step] = (seconds - waited_s, waited_s)
        self._since_s, self.is_idle = None, False

    def clear(self) -> None:
        """Forgets all steps, also the current one."""
        self.laps, self._since_s = {}, None

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Counts a block as communication; blocks may be nested."""
        if self._since_s is None:
            yield
            return
        before_s = self._waited_s - self._now()
        yield
        self._waited_s = before_s + self._now()

    def _now(self) -> float:
        self.synchronize()
        return self._comm.computed()


@dataclass(frozen=True)
class Laps:
    """What the stopwatches of all ranks show for the same steps, in seconds per step.

    Attributes:
        count: the number of these steps.
        step_s: the computation of the slowest rank.
        wait_s: the wait of the rank that came last in each step, which waits only for the link.
    """

    count: int
    step_s: float = 0.0
    wait_s: float = 0.0

    @classmethod
    def of(cls, ranks: Sequence[Mapping[int, Sequence[float]]]) -> Laps:
        """From the ``laps`` of each rank; medians, so that a single pause does not count."""
        steps = set(ranks[0]).intersection(*ranks)
        if not steps:
            return cls(0)
        step_s = max(median(laps[step][0] for step in steps) for laps in ranks)
        wait_s = median(min(laps[step][1] for laps in ranks) for step in steps)
        # A clock may not show the steps of a tiny model.
        return cls(len(steps), max(1e-6, step_s), wait_s)


def probe(comm: Communicator, count: int, codec: Codec | None) -> tuple[float, float]:
    """The seconds of an average of very few values, and of ``count`` float32. Collective.

    Averages growing buffers only until the link shows its rate, so it is short on slow links, too.
    """
    size = min(count, _FEWEST_VALUES)
    latency_s = seconds = _time_of(comm, size, codec)
    smallest, most = size, min(count, _MOST_VALUES)
    while size < most and seconds < max(_ENOUGH_S, _ENOUGH_LATENCIES * latency_s):
        size = min(most, 4 * size)
        seconds = _time_of(comm, size, codec)
    per_value_s = max(0.0, seconds - latency_s) / max(1, size - smallest)
    return min(latency_s, seconds), seconds + per_value_s * (count - size)


def _time_of(comm: Communicator, count: int, codec: Codec | None) -> float:
    """The seconds of an average on the slowest rank, as the shorter of two after a first one.

    The first may load code, or pass in the burst that a limited link allows after a pause.
    """
    values, found = comm.allocate(count, np.float32), []
    for _ in range(3):
        values[:] = np.resize(np.linspace(-1, 1, 97), count)
        begin_s = comm.computed()
        comm.allreduce(values, "mean", codec=codec, label=_LABEL)
        found.append(comm.now() - begin_s)
    return float(np.max(comm.collect_ranks(found[1:], label=_LABEL), axis=0).min())
