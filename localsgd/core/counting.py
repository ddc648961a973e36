"""``Counting``: the steps of a worker, its schedule, and its weight in the next round.

A worker's weight is the number of samples since the last round that the program has recorded. In a
hierarchy, every level has its own counts. A round makes the workers of a group equal, so it resets
the counts of that level and of all levels with smaller groups. The counts for larger groups
continue. With this, the result is the mean over all samples:

    x_h = Σ_i s_i x_i / S_h,  S_h = Σ_i s_i      a round of host h, samples s_i of its workers
    Σ_h Σ_i s_i x_h / S = Σ_h S_h x_h / S = Σ_h Σ_i s_i x_i / S      the round of all after it

If the program records none for a step, and the workers' batch sizes differ, its batches count.

If workers may run out of data and do not record samples, a worker has weight 1 if it has taken a
step since the level's last round, and 0 otherwise.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, cast

from localsgd.checks import checked_flag
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator
from localsgd.core.refusals.missing_samples import SampleCheck
from localsgd.core.schedules import InLevels, Schedule, from_last_round
from localsgd.data.feed import FeedReader
from localsgd.store import Entries, Value, count


class Sampling(Protocol):
    """Chooses the workers that contribute to a round, as ``Participation`` does."""

    def members(self, size: int, step: int) -> list[int]: ...


class Ledger:
    """The counts of one worker, for the level with the largest groups first.

    Attributes:
        samples: the samples since the level's last round; None if none were recorded.
        settled: the number of the step after which the level's last round was.
        of_step: the samples recorded since the last step; None if none were.
        skipped: whether samples were removed since the last round of all.
        uneven: whether workers may run out of data.
    """

    def __init__(self, levels: int, *, nested: bool = True) -> None:
        """``nested`` is False if the levels have separate parameters."""
        self._nested = nested
        self.samples = [None] * levels
        self.settled = [0] * levels
        self.of_step: int | None = None
        self.skipped = self.uneven = False
        self._last_step: int | None = None

    @property
    def samples(self) -> list[int | None]:
        if self._unresolved is not None:
            self._resolve()
        return self._samples

    @samples.setter
    def samples(self, samples: list[int | None]) -> None:
        self._samples = samples
        # The samples of skipped steps, as a number on a device.
        self._unresolved: Any = None

    @property
    def skipped(self) -> bool:
        self._resolve()
        return self._skipped

    @skipped.setter
    def skipped(self, skipped: bool) -> None:
        self._skipped = skipped

    def _resolve(self) -> None:
        if self._unresolved is not None:
            if count := int(self._unresolved):
                self._samples, self._skipped = [(n or 0) - count for n in self._samples], True
            self._unresolved = None

    def weight(self, level: int, step: int) -> float | None:
        """This worker's weight in a round of this level after this step; None: all are equal."""
        samples = self.samples[level]
        if samples is not None:
            return float(samples)
        last = step if self._last_step is None else self._last_step
        return float(last > self.settled[level]) if self.uneven else None

    def allow_uneven(self, allowed: bool, step: int) -> None:
        """Sets ``uneven``; from this step on, the worker takes steps again."""
        self.uneven, self._last_step = allowed, None
        # The step may have been set back since the last round.
        self.settled = [min(settled, step) for settled in self.settled]

    def sit_out(self, step: int) -> None:
        """Records that the worker is out of data and takes no more steps after this one."""
        if self._last_step is None:
            self._last_step = step

    @property
    def is_out_of_data(self) -> bool:
        return self._last_step is not None

    def record(self, count: int) -> None:
        """Adds samples to the counts of all levels."""
        self.of_step = (self.of_step or 0) + count
        self._samples = [(samples or 0) + count for samples in self._samples]

    def take_back(self) -> None:
        """Removes the samples of the last step, which then counts as one without samples."""
        if self.of_step is not None:
            self.samples = [(samples or 0) - self.of_step for samples in self.samples]
            self.of_step, self.skipped = None, True

    def take_back_if(self, skipped: Any) -> None:
        """``take_back`` if a flag on a device is set; it is read when the counts are needed."""
        if self.of_step:
            lost = skipped * self.of_step
            self._unresolved = lost if self._unresolved is None else self._unresolved + lost
        elif self.of_step == 0 and skipped:
            self.take_back()

    def resize(self, levels: int, step: int) -> None:
        """Continues with another number of levels, as after a round of all."""
        self.samples, self.settled = [None] * levels, [step] * levels
        self.of_step, self.skipped = None, False

    def with_own_levels(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        """Converts the state of an averager with another number of levels.

        Only the level of all workers means the same in both, so each level gets its counts.
        """
        levels = len(self.settled)
        match state:
            case {"samples": [samples, *lower], "settled": [settled, *others]} if self._nested:
                if len(lower) == len(others) != levels - 1:
                    return {**state, "samples": [samples] * levels, "settled": [settled] * levels}
        return state

    def settle(self, level: int, step: int) -> None:
        """Resets the counts after a round, for this level and those with smaller groups."""
        samples = self.samples
        for index in range(level, len(samples) if self._nested else level + 1):
            samples[index] = None
            self.settled[index] = step
        self.of_step = None
        if level == 0:
            self._skipped = False


class Counting:
    """Counts the steps and samples of one worker.

    Attributes:
        step: the number of local steps so far.
        jumped: counted steps that this worker did not take, which need no time in a simulation.
        initial_steps: the number of first steps, in which rounds use the mean.
        levels: this worker's group at every level, the largest first.
        participation: which workers contribute to a round of all; None: all of them.
        batches: the unequal batches that the program has received.
        sample_check: refuses equal weights after recorded ones.
        steps_differ: whether the method lets workers take different numbers of steps.
    """

    def __init__(
        self, comm: Communicator, schedule: Schedule, participation: Sampling | None
    ) -> None:
        """Collective if the schedule has levels."""
        self.comm = comm
        self.schedule = schedule
        self.participation = participation
        self.step = 0
        self.jumped = 0
        self.initial_steps = max(
            int(getattr(schedule, name, 0)) for name in ("synchronous_steps", "warmup_steps")
        )
        self.levels: Sequence[Communicator] = [comm]
        self.make_levels()
        self.ledger = Ledger(len(self.levels))
        self.batches = FeedReader(comm)
        self.sample_check = SampleCheck()
        self.steps_differ = False
        self._skipped_step = -1
        self._recorded_step = -1

    def make_levels(self) -> None:
        """Makes the groups of a hierarchy for the current workers. Collective."""
        if isinstance(self.schedule, InLevels):
            self.levels = self.schedule.groups(self.comm)

    def group_due(self, step: int) -> Communicator | None:
        """The group that the schedule wants to average after a step, or None."""
        if len(self.levels) == 1:
            return self.comm if self.schedule.due(step) else None
        level = cast(InLevels, self.schedule).level_due(step)
        return None if level is None else self.levels[level]

    @property
    def period(self) -> Any:
        """That of the schedule; None if it has none."""
        return getattr(self.schedule, "period", None)

    def replace_schedule(self, schedule: Schedule) -> None:
        # Workers that take different numbers of steps meet at multiples of the period.
        if not self.steps_differ:
            schedule = from_last_round(schedule, self.schedule, self.step, self.ledger.settled[0])
        self.schedule = schedule

    @property
    def samples_of_step(self) -> int | None:
        """The samples recorded since the last step, or else those of unaveraged batches."""
        if self.ledger.of_step is not None or self.ledger.is_out_of_data:
            return self.ledger.of_step
        return self.batches.samples(unaveraged=True)

    def record(self, samples: int) -> None:
        """Adds samples that the program has counted itself."""
        self._recorded_step = self.step
        self.ledger.record(samples)
        # Within ``uneven()``, the wrapper also records 0 for a worker that is out of data.
        if not self.ledger.uneven:
            self.sample_check.is_active = True

    def check_samples(self, level: int, group: Communicator, step: int) -> None:
        """Before a round, raises if it lacks the samples that an earlier one had."""
        check = self.sample_check
        has_steps = check.skipped_step <= self.ledger.settled[level] < step
        if check.is_active and has_steps and not self.ledger.uneven:
            check.check(level, self.ledger.samples[level], group, step)

    def forget_samples(self) -> None:
        """Resets all counts, as after a round of all workers at the end of the current step."""
        self.ledger.settle(0, self.step + 1)

    def sit_out(self) -> None:
        """Call it before counting a step that this worker does not take, since it is out of data.

        In an ``uneven`` round, its weight is that of its last steps, and 0 afterwards.
        """
        self.ledger.sit_out(self.step)

    def waiting(self) -> AbstractContextManager[None]:
        """A block that a sampler with ``by_speed`` must not take for computation."""
        return self.batches.feed.waiting()

    def count_batch(self) -> None:
        """Call it once for each step, before its round."""
        self._record_batch()
        is_uneven = self.steps_differ or self.ledger.uneven
        needs_weight = self.step not in (self._recorded_step, self._skipped_step)
        needs_weight &= not self.ledger.is_out_of_data
        self.batches.count_step(needs_weight=needs_weight, is_uneven=is_uneven)
        # The step is counted again if a worker is lost in its round.
        self._recorded_step = self.step

    def take_back(self, skipped: Any = True) -> None:
        """Removes the samples of a step that is skipped; a flag on a device is read later."""
        self._record_batch()
        self._skipped_step = self.step
        if skipped is True:
            self.ledger.take_back()
            self.sample_check.skipped_step = self.step + 1
        else:
            self.ledger.take_back_if(skipped)

    def _record_batch(self) -> None:
        if (samples := self._unrecorded()) is not None:
            self.ledger.record(samples)

    def _unrecorded(self) -> int | None:
        """The samples of the step's batches, if they are still missing in the next round."""
        is_averaged = self.ledger.settled[0] == self.step + 1
        if self.ledger.of_step is not None or is_averaged or self._skipped_step == self.step:
            return None
        return None if self.ledger.is_out_of_data else self.batches.samples()

    def level_of(self, group: Communicator) -> int:
        return self.levels.index(group) if group in self.levels else 0

    def weight(self, level: int) -> float | None:
        """This worker's weight in a mean of all workers now; None: all are equal. Collective."""
        return self.comm.weight_of(self.ledger.weight(level, self.step))

    def has_samples(self, group: Communicator) -> bool:
        """Whether samples were recorded since the last round of this group, or of a larger one."""
        is_recorded = self.ledger.samples[self.level_of(group)] is not None
        return is_recorded or self._unrecorded() is not None

    def gives_after(self, step: int) -> bool:
        """Whether this worker contributes to a round of all after that step."""
        if self.participation is None or self.comm is NON_MEMBER or step <= self.initial_steps:
            return True
        return self.comm.rank in self.participation.members(self.comm.size, step)

    def settle_all(self) -> None:
        """Resets the counts of all levels, as after their rounds."""
        for level in range(len(self.ledger.settled)):
            self.ledger.settle(level, self.step)

    def entries(self) -> dict[str, Entries]:
        """The entries of the state. Another number of workers resumes without samples."""
        ledger = self.ledger

        def checked(name: str, saved: Any) -> list[int | None]:
            if not isinstance(saved, Sequence) or len(saved) != len(ledger.settled):
                raise ValueError(
                    f"{name} must be a list with one entry for each of {len(ledger.settled)} "
                    f"levels, got {saved!r}"
                )
            return [_count_or_none(name, n) if name == "samples" else count(name, n) for n in saved]

        return {
            "step": Value(self, "step", count),
            "samples": Value(
                ledger, "samples", checked, resized=lambda saved: [None] * len(saved.own)
            ),
            "settled": Value(ledger, "settled", checked),
            "skipped": Value(ledger, "skipped", checked_flag, resized=lambda _: False),
            # Earlier versions did not save it.
            "of step": Value(
                ledger, "of_step", _count_or_none, missing=None, resized=lambda _: None
            ),
        }


def _count_or_none(name: str, saved: Any) -> int | None:
    return None if saved is None else count(name, saved)
