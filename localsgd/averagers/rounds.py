"""``Rounds``: the rounds of every averager.

A round checks whether it is due, what each worker weighs, and the numbers of all; lets the method
combine the parameters; averages other arrays with them; and tells observers. A method overrides
only what differs:

- ``_needs_round``: whether there is a round at all
- ``_combine``: what workers send, and what happens to the parameters
- ``_follow_round``: what it keeps until the next round

A worker's weight is the number of samples since the last round that the program has recorded. In a
hierarchy, every level has its own counts. A round makes the workers of a group equal, so it resets
the counts of that level and of all levels with smaller groups. The counts for larger groups
continue. With this, the result is the mean over all samples:

    x_h = Σ_i s_i x_i / S_h,  S_h = Σ_i s_i      a round of host h, samples s_i of its workers
    Σ_h Σ_i s_i x_h / S = Σ_h S_h x_h / S = Σ_h Σ_i s_i x_i / S      the round of all after it

If workers may run out of data and do not record samples, a worker has weight 1 if it has taken a
step since the level's last round, and 0 otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from localsgd.arrays import Arena
from localsgd.averagers.guard import Guard, Watch
from localsgd.averagers.hooks import (
    Companion,
    Kind,
    Observer,
    Round,
    Scheduled,
    Withdrawing,
    has_come_due,
)
from localsgd.averagers.outer_steps import in_turn
from localsgd.averagers.participation import Participation
from localsgd.averagers.state import AveragerState
from localsgd.checks import checked_count
from localsgd.comm import NON_MEMBER, NotFiniteError, NoWeight
from localsgd.comm.contract import Communicator, Traffic, Update
from localsgd.schedules import DecidingSchedule
from localsgd.store import Flat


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

    def settle(self, level: int, step: int) -> None:
        """Resets the counts after a round, for this level and those with smaller groups."""
        for index in range(level, len(self.samples) if self._nested else level + 1):
            self.samples[index], self.settled[index] = None, step
        self.of_step = None
        if level == 0:
            self.skipped = False


@dataclass
class Due:
    """A round that is due, or a flush.

    Attributes:
        kind, step, group: what it is, the last local step, and the workers that take part.
        along: the companions that take part.
        before: the step after which the last round was.
        fragment: the number of the fragment that it averages; None: the whole model.
        initial: whether it is in the synchronous or warm-up steps, so that a round takes the mean.
        done: whether it ends with this step. Otherwise the result arrives later.
    """

    kind: Kind
    step: int
    group: Communicator
    along: Sequence[Companion]
    before: int
    fragment: int | None
    initial: bool
    done: bool = True

    @property
    def takes_the_mean(self) -> bool:
        """Whether every method takes the mean of the parameters."""
        return self.initial or self.kind == "flush"

    def label(self, *words: str) -> str:
        """A description that must be equal on all ranks."""
        of = "" if self.fragment is None else f" of fragment {self.fragment}"
        own = f"{self.kind}{of} after step {self.step}"
        parts = [own, *words, *(entry.words for entry in self.along)]
        return ", ".join(part for part in parts if part)

    def ready(self, weight: float | None) -> None:
        """Checks that ``join`` will work. Collective."""
        for companion in self.along:
            companion.ready(self.group, weight)

    def join(self, weight: float | None, *, left_out: bool = False) -> None:
        """Averages the companions; a worker that is left out contributes nothing. Collective."""
        if not self.along:
            return
        with self.group.as_one():
            for companion in self.along:
                if left_out and isinstance(companion, Withdrawing):
                    companion.withdraw()
                companion.join(self.group, weight)


class Rounds(AveragerState):
    """The base class of averagers with their rounds.

    Attributes:
        rounds: the number of rounds since this averager was made.
        traffic: the bytes that this worker has sent and received in them.
        observers: objects that are called for every round, in this order; they change nothing.
        participation: which workers contribute to a round of all; None: all of them.
    """

    rounds: int
    traffic: Traffic
    observers: list[Observer]
    participation: Participation | None = None
    _watch: Watch
    # This worker's group at every level, the largest first.
    _levels: Sequence[Communicator]
    # The number of first steps in which rounds use the mean.
    _initial_steps: int
    # Whether workers are equal after a round, and whether a round can leave a worker out.
    _equal: ClassVar[bool] = True
    _leaves_out: ClassVar[bool] = True

    @property
    def mix(self) -> float:
        """The share of its own parameters that a worker keeps in a round, in [0, 1]."""
        return 0.0

    def update_of(self, index: int, arena: Arena) -> Update | None:
        """Returns a function that changes the mean of arena number ``index``, or None.

        It is called as ``update(part, mean)``, where ``mean`` has the averaged elements
        ``arena.flat[part]``, and changes ``mean`` in place. Each element is passed once, on one
        rank, which sends the result to the others; so do not read ``arena`` in it. An outer
        optimizer then starts from the result. ``update_of`` is called once in every round, but not
        in a flush.
        """
        return None

    def record_samples(self, count: int) -> None:
        """Adds to the samples since the last round, which are this worker's weight in the next one.

        Between two rounds, all workers must record samples, or none; without samples, all weights
        are equal. A worker with 0 samples gets the result but does not contribute. The same applies
        to a worker that has skipped all its steps; if all have, there is no round. In a hierarchy,
        a level's weights are the samples since the last round of that level or a larger one.
        """
        self._ledger.record(checked_count("count", count, at_least=0))

    def take_back_samples(self) -> None:
        """Removes the samples recorded since the last step, for a step that this worker skips."""
        self._ledger.take_back()

    def take_back_samples_if(self, skipped: Any) -> None:
        """``take_back_samples`` if a boolean on a device is true, without waiting for it now."""
        self._ledger.take_back_if(skipped)

    def forget_samples(self) -> None:
        """Resets all counts, as after a round of all workers at the end of the current step."""
        self._ledger.settle(0, self.step + 1)

    def start_period(self) -> None:
        """Discards what was counted since the last round, after ``step`` was set."""
        for level in range(len(self._ledger.settled)):
            self._ledger.settle(level, self.step)
        if self._optimizer is not None:
            self._optimizer.begin_round()

    def has_samples(self, group: Communicator) -> bool:
        """Whether samples were recorded since the last round of this group, or of a larger one."""
        return self._ledger.samples[self._level_of(group)] is not None

    @property
    def samples_of_step(self) -> int | None:
        """The samples recorded since the last step; None if none were."""
        return self._ledger.of_step

    def allow_uneven(self, allowed: bool) -> None:
        """Sets ``uneven``; from now on, this worker takes steps again."""
        self._ledger.allow_uneven(allowed, self.step)

    @property
    def uneven(self) -> bool:
        """Whether workers may run out of data (``allow_uneven``).

        Then a worker that has taken no step since the last round has weight 0, and if all workers
        of a group have weight 0, there is no round.
        """
        return self._ledger.uneven

    def gives_after(self, step: int) -> bool:
        """Whether this worker contributes to a round of all after that step."""
        if self.participation is None or self.comm is NON_MEMBER or step <= self._initial_steps:
            return True
        return self.comm.rank in self.participation.members(self.comm.size, step)

    @property
    def guard(self) -> Guard:
        """The checks in rounds."""
        return self._watch.guard

    @property
    def left_out(self) -> bool:
        """Whether the last round left out this worker because of NaN or infinity."""
        return self._watch.left_out

    def _level_of(self, group: Communicator) -> int:
        return next((i for i, level in enumerate(self._levels) if level is group), 0)

    def _round(
        self,
        arenas: Sequence[Arena],
        group: Communicator,
        along: Sequence[Companion],
        kind: Kind,
        step: int,
        fragment: int | None = None,
    ) -> bool:
        """A round, or a flush, of a fragment or the whole model; returns whether there was one.

        Collective.
        """
        level = self._level_of(group) if fragment is None else fragment
        last = self._ledger.settled[-1 if fragment is None else fragment]
        joining = [
            entry
            for entry in along
            if kind == "flush"
            or not isinstance(entry, Scheduled)
            or has_come_due(entry.schedule, last, step)
        ]
        due = Due(kind, step, group, joining, last, fragment, step <= self._initial_steps)
        if not (due.takes_the_mean or self._needs_round(arenas, due)):
            self._decide(due)
            return False
        self._watch.left_out = False
        before = group.traffic
        weight = group.weight_of(self._ledger.weight(level, step))
        if self.participation is not None and group is self.comm and not due.takes_the_mean:
            weight = (1.0 if weight is None else weight) if self.gives_after(step) else 0.0
        try:
            weight = self._combine(arenas, due, weight)
        except NoWeight:
            if kind == "flush" or not (
                self.uneven or any(group.collect_ranks(self._ledger.skipped))
            ):
                raise
            return False
        except NotFiniteError:
            if group is self.comm or self.guard.not_finite != "leave out":
                raise
            # The next round of a larger group has other workers to continue from.
            return False
        due.join(weight, left_out=self._watch.left_out)
        self._follow_round(arenas, due)
        self._decide(due)
        self._ledger.settle(level, step)
        if due.done:
            self._count_round(arenas, group, kind, step, group.traffic - before)
            self._watch.verify(arenas, due)
        return True

    def _needs_round(self, arenas: Sequence[Arena], due: Due) -> bool:
        """Whether a round that is due takes place. Collective."""
        return True

    def _combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        """Combines the workers' parameters, by a method's ``merge`` or to their mean. Collective.

        Returns:
            This worker's weight from now on.

        Raises:
            NoWeight: on every rank, if all weights are 0; nothing has changed then.
        """
        group, takes_steps = due.group, due.kind == "round"
        merges = self._merges if group is self.comm else None
        if merges is not None:
            merges.kept.require_same(arenas)
        if merges is not None and not due.takes_the_mean:
            label = due.label(self._begin_round(due))
            with group.as_one():
                weight = self._watch.look(group, arenas, weight, label)
                due.ready(weight)
                merges.run(arenas, due, weight, label, self._optimizer)
            return weight
        # What writes its arrays in a round of all.
        writing = [part for part in (self._outer, self._compressed) if part.kept.is_needed]
        if group is not self.comm or not takes_steps:
            writing = []
        for part in writing:
            part.kept.open()
        updates, words = self._updates(arenas, due) if takes_steps else ((), "")
        is_exact = due.takes_the_mean or self._compressed not in writing
        weight = self._average(
            group,
            arenas,
            weight,
            due.label(words),
            needed=due.kind == "flush",
            codecs=() if is_exact else self._compressed.codecs(arenas),
            updates=updates,
            mix=0.0 if due.takes_the_mean else self.mix,
            ready=due.ready,
        )
        if self._outer in writing:
            self._outer.share_means(group)
        for part in writing:
            part.settle(arenas, initial=due.initial)
            part.kept.close()
            part.kept.turn()
        if merges is not None and due.initial:
            merges.kept.set("anchor", arenas)
        return weight

    def _begin_round(self, due: Due) -> str:
        """Prepares the outer optimizer for a step; returns text to compare between ranks."""
        return "" if self._optimizer is None else self._optimizer.begin_round()

    def _follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        """Updates what a method keeps to the parameters after a round. Not collective."""

    def _updates(self, arenas: Sequence[Arena], due: Due) -> tuple[Sequence[Update | None], str]:
        """What a round does with every mean, and text to compare between ranks."""
        updates = [self.update_of(index, arena) for index, arena in enumerate(arenas)]
        outer = self._outer.outer
        if outer is None or due.group is not self.comm:
            return updates, ""
        self._outer.kept.require_same(arenas)
        if due.initial:
            return updates, ""
        words = self._begin_round(due)
        steps = self._outer.updates(arenas, outer, exact=not self._compressed.acts)
        return list(map(in_turn, updates, steps)), words

    def _average(
        self,
        group: Communicator,
        buffers: Sequence[Flat],
        weight: float | None,
        label: str,
        *,
        needed: bool = True,
        **options: Any,
    ) -> float | None:
        """Averages buffers as ``Watch.average``; if ``needed``, also if all weights are 0.

        Workers may differ even if none has taken a step since the last round.
        """
        with group.as_one():
            try:
                return self._watch.average(group, buffers, weight, label=label, **options)
            except NoWeight:
                if not needed:
                    raise
                return self._watch.average(group, buffers, None, label=label, **options)

    def _announce(
        self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int
    ) -> None:
        for observer in tuple(self.observers):
            observer.before(arenas, group, kind, step)

    def _count_round(
        self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int, traffic: Traffic
    ) -> None:
        self.rounds += 1
        self.traffic += traffic
        for observer in tuple(self.observers):
            observer.after(arenas, Round(kind, step, group, traffic, self._equal and not self.mix))

    def _decide(self, due: Due) -> None:
        """Lets an adaptive schedule decide on the next period after a round. Collective."""
        if due.kind == "round" and isinstance(self._schedule, DecidingSchedule):
            report = self._schedule.report(due.step)
            self._schedule.decide(due.step, due.group.collect_ranks(report))
