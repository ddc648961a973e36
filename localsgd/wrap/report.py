"""``Report``: what rank 0 says at the end of a wrapped job."""

from __future__ import annotations

import time

from localsgd.comm import Communicator
from localsgd.comm.support.units import size_in_words
from localsgd.tuning.reasons import Reasons
from localsgd.tuning.setting import Setting
from localsgd.tuning.timeline import Activity, Timeline, timeline_of

OWN_DECISIONS = (
    "In local steps each rank has its own weights, gradients and loss, and reaches a step at its "
    "own time, so a program that stops early, saves or skips a step by such numbers or by its "
    "clock may do that on some ranks only. Let it decide by the step, or by a value that all ranks "
    "share, as after dist.all_reduce, or pass --settings {}"
)
# A warning follows if rank 0's model lacks more than this share of the others' steps.
_MOST_UNMERGED = 0.2
_WAITS = (Activity.IN_COLLECTIVES, Activity.WAITING, Activity.PAUSED)


class Figures:
    """Those of one training, which they outlive.

    Attributes:
        setting: the last one.
        steps: the counted steps.
        merged_step: the last step after which all workers were equal, and periods began.
        ddp_bytes: what each rank of DDP would have sent to the next in its ring.
        exact_bytes: the part of that which torch has really sent.
        begin_s, end_s: when the first pass began, and when the last step ended.
        has_hook: whether the program's hook has sent gradients, in a size that only it knows.
        has_local_passes: whether any backward pass was that of a local step.
        is_in_round: whether the training thread is in the averager.
        reasons: those of the choice; None if the settings were given.
    """

    has_hook = False
    has_local_passes = False
    reasons: Reasons | None = None

    def __init__(self, comm: Communicator) -> None:
        self.comm, self.setting, self.is_in_round = comm, Setting(), False
        self.steps = self.merged_step = 0
        self.ddp_bytes = self.exact_bytes = 0.0
        self.begin_s = self.end_s = time.monotonic()

    def count_pass(self, nbytes: int) -> None:
        """Records a backward pass with so many bytes of gradients, which DDP would average."""
        ring_bytes = 2 * nbytes * (self.comm.size - 1) / self.comm.size
        self.ddp_bytes += ring_bytes
        if self.setting.period:
            self.has_local_passes = True
        elif not self.setting.bits:
            self.exact_bytes += ring_bytes

    @property
    def unmerged_steps(self) -> int:
        """The last steps, whose results no round has brought to the other workers."""
        local_steps, delay = self.steps - self.merged_step, self.setting.delay
        return min(local_steps, (local_steps - delay) % (self.setting.period or 1) + delay)


class Report:
    """The figures of all trainings of this process."""

    def __init__(self) -> None:
        self.trainings: list[Figures] = []

    def add(self, comm: Communicator) -> Figures:
        self.trainings.append(Figures(comm))
        return self.trainings[-1]

    def end_collective(self) -> None:
        """Records that a collective of the program has just ended."""
        self._latest.end_s = time.monotonic()

    @property
    def timeline(self) -> Timeline:
        """That of the training that has taken the last step."""
        return timeline_of(self._latest.comm)

    @property
    def steps(self) -> int:
        return sum(figures.steps for figures in self.trainings)

    @property
    def is_local(self) -> bool:
        """Whether the latest step was a local one."""
        return self._latest.setting.period is not None

    @property
    def _latest(self) -> Figures:
        return max(self.trainings, key=lambda figures: figures.end_s)

    def conclude_choices(self) -> None:
        """Logs those that were still in a trial."""
        for figures in self.trainings:
            if figures.reasons is not None:
                figures.reasons.conclude()

    def summary(self) -> str:
        """The setting, the bytes against DDP's, and the waiting."""
        latest, trainings = self._latest, self.trainings
        steps, topology = self.steps, latest.comm.topology
        sent = "All workers are on one host, so nothing was sent"
        if len(topology.hosts) > 1:
            # The ranks of a host send equal parts.
            ranks = len(topology.hosts[0]) * len(latest.comm.ranks_of(0))
            own = ranks * sum(comm.traffic.sent for comm in self._comms)
            own += round(sum(it.exact_bytes for it in trainings))
            ddp = sum(it.ddp_bytes for it in trainings)
            sent = f"This host sent {size_in_words(own)}, where DDP sends {size_in_words(ddp)}"
            if any(it.has_hook for it in trainings):
                sent += " (both before any compression by the program's hook)"
        return (
            f"AutoSGD took {steps:,} steps, in the end with {latest.setting.in_words}. {sent}. "
            f"Rank 0 waited for {self._waited_share():.0%} of the time"
        )

    def _waited_share(self) -> float:
        """Connecting devices, compiling and probing count as no time."""
        totals = [timeline_of(comm).reached() for comm in self._comms]
        waited_s = sum(total[activity] for total in totals for activity in _WAITS)
        seconds = self._latest.end_s - self.trainings[0].begin_s
        seconds -= sum(total[Activity.PREPARING] for total in totals)
        return min(1.0, waited_s / max(seconds, 1e-9))

    @property
    def _comms(self) -> set[Communicator]:
        return {figures.comm for figures in self.trainings}

    def unmerged(self) -> str:
        """A warning if rank 0's model lacks much of the others' work; otherwise empty."""
        for figures in self.trainings:
            lost, steps = figures.unmerged_steps, figures.steps
            if lost > _MOST_UNMERGED * steps:
                return (
                    f"the last {lost} of {steps} steps of the other workers were never merged, so "
                    "the model of rank 0 lacks them. Train for more steps, or merge after the "
                    f"last one: add the entry {steps}: {{}} to this run's --settings"
                )
        return ""
