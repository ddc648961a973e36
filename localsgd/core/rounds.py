"""``Rounds``: what every round does, whatever the method.

A round finds out what each worker weighs, lets the method combine the parameters, averages other
arrays with them, and tells listeners.
"""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard

from localsgd.arrays import Arena
from localsgd.comm import Codec, NotFiniteError, NoWeight, native
from localsgd.comm.codecs import Compression
from localsgd.comm.communicator import Communicator, Traffic, Update
from localsgd.comm.groups.group import Group
from localsgd.comm.support.log import log
from localsgd.comm.traffic import fields_of
from localsgd.core.companions import Companion, Scheduled, Withdrawing, has_come_due
from localsgd.core.counting import Counting
from localsgd.core.deciding import DecidingSchedule
from localsgd.core.guard import Watch, named_error
from localsgd.core.listeners import Kind, Listener, Round
from localsgd.store import Flat

if TYPE_CHECKING:
    from localsgd.core.rule import Rule


class SelfAveraging(Protocol):
    """Parameters that are averaged where they are, with the options of ``allreduce``."""

    def average(self, group: Communicator, **options: Any) -> None: ...


def _averages_itself(buffer: object) -> TypeGuard[SelfAveraging]:
    return hasattr(buffer, "average")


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
        ends_phase: whether it is a flush before training continues with other rounds.
    """

    kind: Kind
    step: int
    group: Communicator
    along: Sequence[Companion]
    before: int
    fragment: int | None
    initial: bool
    done: bool = True
    ends_phase: bool = False

    @property
    def takes_the_mean(self) -> bool:
        """Whether every method takes the mean of the parameters."""
        return self.initial or self.kind == "flush"

    def label(self, *words: str) -> str:
        """A description that must be equal on all ranks."""
        of = "" if self.fragment is None else f" of fragment {self.fragment}"
        own = f"{self.kind}{of} after step {self.step}"
        parts = [own, *words]
        for entry in self.along:
            parts.append(entry.words)
        return ", ".join(filter(None, parts))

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


class Rounds:
    """Runs the rounds of one averager.

    Attributes:
        count: the number of rounds so far.
        counting: the steps and samples.
        listeners: they are told of every round, in this order.
        ends_equal: whether the workers are equal after a round.
        watch: applies the guard.
        gradient_traffic: the bytes of the averages of gradients, which are no rounds.
        checkpoint_traffic: the time in the collectives of checkpoints between steps.
        is_stale: whether the program has replaced the weights. Rounds in the background then send
            NaN, so that they fail on all ranks, and their results are dropped.
        on_device: whether compressed rounds stay on the device of the parameters, if they can.
        saving_s: how long training has paused for checkpoints.
    """

    gradient_traffic = Traffic()
    checkpoint_traffic = Traffic()
    is_stale = False
    on_device = False
    saving_s = 0.0
    _traffic: tuple[Any, ...] = fields_of(Traffic())

    def __init__(self, counting: Counting, watch: Watch) -> None:
        self.counting = counting
        self.watch = watch
        self.ends_equal = True
        self.count = 0
        self.listeners: list[Listener] = []

    @property
    def traffic(self) -> Traffic:
        """The bytes that this worker has sent and received in rounds."""
        return Traffic(*self._traffic)

    @traffic.setter
    def traffic(self, traffic: Traffic) -> None:
        self._traffic = fields_of(traffic)

    def due(
        self,
        kind: Kind,
        step: int,
        group: Communicator,
        along: Sequence[Companion],
        fragment: int | None = None,
    ) -> Due:
        """Describes a round or a flush, of a fragment or of the whole model."""
        last = self.counting.ledger.settled[-1 if fragment is None else fragment]
        joining = [
            entry
            for entry in along
            if kind == "flush"
            or not isinstance(entry, Scheduled)
            or has_come_due(entry.schedule, last, step)
        ]
        return Due(kind, step, group, joining, last, fragment, step <= self.counting.initial_steps)

    def run(self, rule: Rule, arenas: Sequence[Arena], due: Due) -> bool:
        """Runs a round that is due; returns whether it took place. Collective."""
        counting, ledger, group = self.counting, self.counting.ledger, due.group
        if not (due.takes_the_mean or rule.needs_round(arenas, due)):
            self._decide(due)
            return False
        level = counting.level_of(group) if due.fragment is None else due.fragment
        if counting.sample_check.is_active and due.kind == "round":
            counting.check_samples(level, group, due.step)
        self.watch.left_out = False
        # The traffic of a subclass may include that of other groups.
        counters = group.counters if type(group) is Group else lambda: fields_of(group.traffic)
        before = counters()
        weight = group.weight_of(ledger.weight(level, due.step))
        if counting.participation is not None and group is counting.comm and not due.takes_the_mean:
            weight = (1.0 if weight is None else weight) if counting.gives_after(due.step) else 0.0
        try:
            weight = rule.combine(arenas, due, weight)
        except NoWeight:
            is_expected = self.expects_no_weight(group)
            if due.kind == "flush" or not is_expected:
                raise
            return False
        except NotFiniteError:
            if group is counting.comm or self.watch.guard.not_finite != "leave out":
                raise
            # The next round of a larger group has other workers to continue from.
            return False
        due.join(weight, left_out=self.watch.left_out)
        rule.follow_round(arenas, due)
        self._decide(due)
        ledger.settle(level, due.step)
        if due.done:
            moved = tuple(map(operator.sub, counters(), before))
            self._complete(arenas, group, due.kind, due.step, moved)
        return True

    def expects_no_weight(self, group: Communicator) -> bool:
        """Whether it is no error that all workers of a round have the weight 0. Collective."""
        ledger = self.counting.ledger
        return ledger.uneven or any(group.collect_ranks(ledger.skipped))

    def average(
        self,
        group: Communicator,
        buffers: Sequence[Flat],
        weight: float | None,
        label: str,
        *,
        needed: bool = True,
        codecs: Sequence[Codec | Compression | None] = (),
        updates: Sequence[Update | None] = (),
        mix: float = 0.0,
        ready: Callable[[float | None], object] = lambda weight: None,
    ) -> float | None:
        """Averages buffers, with a codec and an update for each if there are any. Collective.

        Args:
            needed: whether to use equal weights if all are 0; workers may differ even if none has
                taken a step since the last round.
            ready: called with this worker's weight before anything changes.

        Returns:
            This worker's weight from now on.
        """
        policy = self.watch.guard.not_finite
        options: dict[str, Any] = {"mix": mix, "finite": policy is not None, "label": label}
        try:
            with group.as_one():
                if policy == "leave out" or len(group.ranks_of(0)) > 1:
                    # A worker is left out with all its numbers and ranks, also the finite ones.
                    weight = self.watch.look(group, buffers, weight, label)
                ready(weight)
                options["weight"] = weight
                for index, buffer in enumerate(buffers):
                    options["codec"] = codecs[index] if codecs else None
                    options["update"] = updates[index] if updates else None
                    try:
                        if _averages_itself(buffer):
                            buffer.average(group, **options)
                        else:
                            group.allreduce(buffer.flat, "mean", **options)
                    except NotFiniteError as found:
                        raise named_error(found, buffer, label) from None
        except NoWeight:
            if not needed or weight is None:
                raise
            return self.average(group, buffers, None, label, ready=ready)
        return weight

    def average_now(self, buffers: Sequence[Flat]) -> None:
        """Sets buffers to the weighted mean of all workers, outside a round. Collective."""
        counting = self.counting
        label = f"the mean after step {counting.step}"
        self.average(counting.comm, buffers, counting.weight(0), label)

    def announce(self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int) -> None:
        """Tells the listeners that a round may follow."""
        for listener in tuple(self.listeners):
            listener.before(arenas, group, kind, step)

    def complete(
        self, arenas: Sequence[Arena], group: Communicator, kind: Kind, step: int, traffic: Traffic
    ) -> None:
        """Counts a round whose result the parameters have, and tells the listeners."""
        self._complete(arenas, group, kind, step, fields_of(traffic))

    def _complete(
        self,
        arenas: Sequence[Arena],
        group: Communicator,
        kind: Kind,
        step: int,
        moved: tuple[Any, ...],
    ) -> None:
        native.report_if_missing()
        self.count_round(group, kind, step, moved)
        for listener in tuple(self.listeners):
            listener.after(arenas, Round(kind, step, group, Traffic(*moved), self.ends_equal))

    def count_round(
        self, group: Communicator, kind: Kind, step: int, moved: tuple[Any, ...]
    ) -> None:
        """Counts a completed round; ``moved`` has the fields of its ``Traffic``."""
        self.count += 1
        self._traffic = tuple(map(operator.add, self._traffic, moved))
        if log.isEnabledFor(logging.DEBUG):
            traffic = Traffic(*moved)
            log.debug(
                f"rank {group.rank}: a {kind} that ends after step {step} has sent "
                f"{traffic.sent:,} bytes and received {traffic.received:,}, in "
                f"{traffic.seconds:.3g} s, of which it waited {traffic.waited_s:.3g} s for others"
            )

    def _decide(self, due: Due) -> None:
        """Lets an adaptive schedule decide on the next period after a round. Collective."""
        schedule = self.counting.schedule
        if due.kind == "round" and isinstance(schedule, DecidingSchedule):
            schedule.decide(due.step, due.group.collect_ranks(schedule.report(due.step)))
