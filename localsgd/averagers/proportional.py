"""``ProportionalAverager``: slower workers take fewer steps per round, so no worker waits long.

Source: the idea is that of Hop (Luo et al., arXiv 1902.01064) and of FedNova's unequal local steps
(Wang et al., arXiv 2007.07481); the mean weighted by steps is FedAvg's (arXiv 1602.05629).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Unpack

from localsgd.arrays import Arena, Arenas
from localsgd.checks import checked_count
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator, Update
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager, OfRule
from localsgd.core.companions import Companion
from localsgd.core.options.anchored import Anchored
from localsgd.core.rounds import Due
from localsgd.core.rule import Setup
from localsgd.core.schedules import Schedule, every
from localsgd.core.supports import Supports
from localsgd.core.wiring import Options, agreed_schedule
from localsgd.outer import SlowMo
from localsgd.store import Value, count


class ProportionalAverager(ModelAverager):
    """A round after ``period`` steps of the fastest worker; slower workers take fewer steps.

        share_i = max(1, floor(period · fastest seconds a step / seconds a step of worker i))

    Times are those of the last round; at the start, every share is ``period``. If no samples are
    recorded, the number of steps is a worker's weight. After its last step, a worker's step counter
    jumps to the end of the round. So let loops end by ``averager.step``, and not by their own
    count.

    Attributes:
        period: steps of the fastest worker in a round.
        share: steps of this worker in this round.
    """

    rule: BySpeed
    share = OfRule[int]()

    def __init__(
        self,
        period: int,
        comm: CommLike | None = None,
        *,
        clock: Callable[[], float] = time.monotonic,
        **options: Unpack[Options],
    ) -> None:
        """Collective, with options and errors as in ``ModelAverager``.

        Args:
            period: steps of the fastest worker in a round, at least 1.
            clock: returns the time in seconds.
        """
        comm = self._workers_of(comm)
        if clock is time.monotonic and comm is not NON_MEMBER:
            clock = comm.computed  # which may be simulated
        schedule = agreed_schedule(comm, lambda: every(period))
        super().__init__(schedule, comm, rule=partial(BySpeed, clock=clock), **options)

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts one local step; after this worker's last step of a round, averages."""
        if self.rule.next_group() is None:
            had_round = super().average_parameters(params, along)
            self.rule.taken += 1
            return had_round
        with self.rule.last_step():
            return super().average_parameters(params, along)


class BySpeed(Anchored):
    """The mean by steps, after which each worker gets its share of the next period.

    Attributes:
        taken: this worker's steps in this round.
    """

    supports = Supports(uneven=False)

    def __init__(self, setup: Setup, clock: Callable[[], float]) -> None:
        super().__init__(setup)
        self._clock = clock
        self._by_steps = False
        self.steps_so_far = 0
        self.share: int = self.counting.period
        self.counting.steps_differ = True
        self.state.declare("share", Value(self, "share", partial(checked_count, at_least=1)))
        self.state.declare("taken", Value(self, "steps_so_far", count))

    def check_schedule(self, schedule: Schedule) -> None:
        if schedule != every(getattr(schedule, "period", 1)):
            raise ValueError(
                f"the schedule of a ProportionalAverager must be every(period), got {schedule!r}"
            )

    def next_group(self) -> Communicator | None:
        has_share = self.taken + 1 >= self.share and self.comm is not NON_MEMBER
        return self.comm if has_share else super().next_group()

    def start_period(self) -> None:
        super().start_period()
        self.steps_so_far = 0

    @property
    def steps_so_far(self) -> int:
        """As ``taken``; setting it restarts the time measurement."""
        return self.taken

    @steps_so_far.setter
    def steps_so_far(self, steps: int) -> None:
        self.taken, self._since = steps, self._clock()

    @contextmanager
    def last_step(self) -> Iterator[None]:
        """Jumps to the last step of the period, which the ``with`` block counts. Collective."""
        counting, period, taken = self.counting, self.counting.period, self.taken + 1
        comm = counting.comm
        # With it, a simulation knows how long the last step took.
        comm.progress[0] = counting.step + 1 - counting.jumped
        elapsed_s = self._clock() - self._since
        before = counting.step, counting.jumped, deepcopy(counting.ledger)
        counting.step = (counting.step // period + 1) * period - 1
        if comm.simulated:
            counting.jumped += counting.step - before[0]
        self._by_steps = counting.ledger.samples[0] is None
        try:
            if self._by_steps:
                counting.check_samples(0, comm, counting.step + 1)
                counting.ledger.record(taken)
            yield
        except BaseException:
            counting.step, counting.jumped, counting.ledger = before
            raise
        mine = max(1e-9, *comm.within(elapsed_s / taken))
        fastest = min(float(seconds) for seconds in comm.collect(mine))
        self.share, self.steps_so_far = max(1, int(period * (fastest / mine))), 0

    def follow_schedule(self) -> None:
        self.share = self.counting.period
        self.steps_so_far = self.step % self.share

    def begin_round(self, due: Due) -> str:
        outer = self.outer
        if isinstance(outer, SlowMo):
            # Workers take different steps, but the outer step needs one mean rate.
            rates = due.group.collect([float(number) for number in outer.rates])
            steps, totals, least, most = zip(*rates, strict=True)
            outer.rates = int(sum(steps)), sum(totals), min(least), max(most)
        return super().begin_round(due)

    def updates(self, arenas: Sequence[Arena], due: Due) -> tuple[Sequence[Update | None], str]:
        updates, words = super().updates(arenas, due)
        weighed = "weighted by steps" if self._by_steps else ""
        return updates, ", ".join(word for word in (words, weighed) if word)
