"""``Report``: what rank 0 says at the end of a wrapped job."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from localsgd.comm import Communicator
from localsgd.comm.units import size_in_words
from localsgd.torch import AutoSGD
from localsgd.tuning import Setting

OWN_DECISIONS = (
    "In local steps each rank has its own weights, gradients and loss, so a program that stops "
    "early or skips a step by such numbers may do that on some ranks only. Let it decide by a "
    "value that all ranks share, as after dist.all_reduce, or pass --settings {}"
)
# A warning follows if rank 0's model lacks more than this share of the others' steps.
_MOST_UNMERGED = 0.2


class Figures:
    """Those of one training, which they outlive.

    Attributes:
        setting: the last one.
        steps: the counted steps; ``begun_steps`` includes one that may be in progress.
        unmerged_steps: the last steps, whose results no round has brought to the other workers.
        ddp_bytes: what each rank of DDP would have sent to the next in its ring.
        waited_s: the time for averages and rounds, in which the program did not compute.
        begin_s, end_s: when the first pass began, and when the last step ended.
    """

    def __init__(self, comm: Communicator, gradient_bytes: int) -> None:
        self.comm, self._ring_bytes = comm, 2 * gradient_bytes * (comm.size - 1) / comm.size
        self.setting, self._setting_since = Setting(), 0
        self.steps = self.begun_steps = self.unmerged_steps = 0
        self.ddp_bytes = self.waited_s = self._computed_s = 0.0
        self.begin_s = self.end_s = time.monotonic()

    def count_pass(self, waited_s: float) -> None:
        """Records a backward pass whose gradients DDP would have averaged."""
        self.ddp_bytes += self._ring_bytes
        self.waited_s += waited_s

    @contextmanager
    def computing(self) -> Iterator[None]:
        """A block within ``stepping`` for the program's own step."""
        begin_s = time.monotonic()
        yield
        self._computed_s += time.monotonic() - begin_s

    @contextmanager
    def stepping(self, auto: AutoSGD) -> Iterator[None]:
        """A block in which a step may be counted."""
        self._follow(auto)
        begin_s, self._computed_s, self.begun_steps = time.monotonic(), 0.0, self.steps + 1
        yield
        self.end_s = time.monotonic()
        self.waited_s += self.end_s - begin_s - self._computed_s
        self._follow(auto)

    def _follow(self, auto: AutoSGD) -> None:
        self.steps = self.begun_steps = auto.steps
        if auto.setting != self.setting:
            self.setting, self._setting_since = auto.setting, self.steps
        local_steps, delay = self.steps - self._setting_since, self.setting.delay
        period = self.setting.period or 1
        self.unmerged_steps = min(local_steps, (local_steps - delay) % period + delay)


class Report:
    """The figures of all trainings of this process."""

    def __init__(self) -> None:
        self.trainings: list[Figures] = []

    def add(self, comm: Communicator, gradient_bytes: int) -> Figures:
        self.trainings.append(Figures(comm, gradient_bytes))
        return self.trainings[-1]

    @property
    def begun_steps(self) -> int:
        return sum(figures.begun_steps for figures in self.trainings)

    @property
    def is_local(self) -> bool:
        """Whether the latest step was a local one."""
        return self._latest.setting.period is not None

    @property
    def _latest(self) -> Figures:
        return max(self.trainings, key=lambda figures: figures.end_s)

    def summary(self) -> str:
        """The setting, the bytes against DDP's, and the waiting."""
        latest, trainings = self._latest, self.trainings
        steps, topology = sum(it.steps for it in trainings), latest.comm.topology
        seconds = latest.end_s - trainings[0].begin_s
        share = min(1.0, sum(it.waited_s for it in trainings) / max(seconds, 1e-9))
        sent = "All workers are on one host, so nothing was sent"
        if len(topology.hosts) > 1:
            # The ranks of a host send equal parts.
            own = len(topology.hosts[0]) * sum(comm.traffic.sent for comm in self._comms)
            ddp = sum(it.ddp_bytes for it in trainings)
            sent = f"This host sent {size_in_words(own)}, where DDP sends {size_in_words(ddp)}"
        return (
            f"AutoSGD took {steps:,} steps, in the end with {latest.setting.in_words}. {sent}. "
            f"Rank 0 waited for {share:.0%} of the time"
        )

    @property
    def _comms(self) -> set[Communicator]:
        return {figures.comm for figures in self.trainings}

    def unmerged(self) -> str:
        """A warning if rank 0's model lacks much of the others' work; otherwise empty."""
        for figures in self.trainings:
            lost, steps = figures.unmerged_steps, figures.steps
            if lost > _MOST_UNMERGED * steps:
                period = max(1, steps // 10)
                return (
                    f"the last {lost} of {steps} steps of the other workers were never merged, so "
                    "the model of rank 0 lacks them. Train for more steps, or hold rounds more "
                    "often: with a larger --waiting, or with "
                    f"--settings '{{0: dict(period={period}, bits=2)}}'"
                )
        return ""
