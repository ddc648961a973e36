"""``ProportionalAverager``: slower workers take fewer steps per round, so no worker waits long.

Source: the idea is that of Hop (Luo et al., arXiv 1902.01064) and of FedNova's unequal local steps
(Wang et al., arXiv 2007.07481); the mean weighted by steps is FedAvg's (arXiv 1602.05629).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING

from localsgd.arrays import Arena, Arenas
from localsgd.averagers.averager import ModelAverager, Options, agreed_schedule
from localsgd.averagers.hooks import Companion
from localsgd.averagers.rounds import Due
from localsgd.checks import checked_count, workers_of
from localsgd.comm import NON_MEMBER
from localsgd.comm.contract import Communicator, Update
from localsgd.outer import SlowMo
from localsgd.schedules import every
from localsgd.store import Value, count

if TYPE_CHECKING:
    from typing_extensions import Unpack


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

    def __init__(
        self,
        period: int,
        comm: Communicator | None = None,
        *,
        clock: Callable[[], float] = time.monotonic,
        **options: Unpack[Options],
    ) -> None:
        """Collective, with options and errors as in ``ModelAverager``.

        Args:
            period: steps of the fastest worker in a round, at least 1.
            clock: returns the time in seconds.
        """
        comm = workers_of(comm)
        super().__init__(agreed_schedule(comm, lambda: every(period)), comm, **options)
        self.share, self._taken, self._by_steps = self.period, 0, False
        self._entries |= {
            "share": Value(self, "share", partial(checked_count, at_least=1)),
            "taken": Value(self, "_steps_so_far", count),
        }
        if clock is time.monotonic and comm is not NON_MEMBER:
            clock = comm.computed  # which may be simulated
        self._clock = clock
        self._since = self._clock()

    def _check_schedule(self, schedule: object) -> None:
        super()._check_schedule(schedule)
        period = getattr(schedule, "period", 1)
        if schedule != every(period):
            raise ValueError(
                f"the schedule of a ProportionalAverager must be every(period), got {schedule!r}"
            )

    def _follow_schedule(self) -> None:
        self.share, self._steps_so_far = self.period, self.step % self.period

    def next_group(self) -> Communicator | None:
        has_share = self._taken + 1 >= self.share and self.comm is not NON_MEMBER
        return self.comm if has_share else super().next_group()

    def average_parameters(self, params: Arenas, along: Sequence[Companion] = ()) -> bool:
        """Counts one local step; after this worker's last step of a round, averages."""
        group, taken = self.next_group(), self._taken + 1
        if group is None:
            held = super().average_parameters(params, along)
            self._taken = taken
            return held
        # With it, a simulation knows how long the last step took.
        self.comm.progress[0] = self.step + 1 - self._skipped
        elapsed_s = self._clock() - self._since
        before, skipped, ledger = self.step, self._skipped, deepcopy(self._ledger)
        self.step = (before // self.period + 1) * self.period - 1
        if self.comm.simulated:
            self._skipped += self.step - before
        self._by_steps = self._ledger.samples[0] is None
        if self._by_steps:
            self._ledger.record(taken)
        try:
            held = super().average_parameters(params, along)
        except BaseException:
            self.step, self._skipped, self._ledger = before, skipped, ledger
            raise
        self._set_share(elapsed_s / taken)
        self._steps_so_far = 0
        return held

    @property
    def _steps_so_far(self) -> int:
        """This worker's steps in this round; setting it restarts the time measurement."""
        return self._taken

    @_steps_so_far.setter
    def _steps_so_far(self, steps: int) -> None:
        self._taken, self._since = steps, self._clock()

    def start_period(self) -> None:
        super().start_period()
        self._steps_so_far = 0

    def allow_uneven(self, allowed: bool) -> None:
        """
        Raises:
            ValueError: if workers may run out of data, which requires equal steps.
        """
        if allowed:
            raise ValueError(
                "uneven() needs workers that take equally many steps per round, got a "
                "ProportionalAverager"
            )

    def _begin_round(self, due: Due) -> str:
        if isinstance(self.outer, SlowMo):
            # Workers take different steps, but the outer step needs one mean rate.
            rates = due.group.collect([float(number) for number in self.outer.rates])
            steps, totals, least, most = zip(*rates, strict=True)
            self.outer.rates = int(sum(steps)), sum(totals), min(least), max(most)
        return super()._begin_round(due)

    def _updates(self, arenas: Sequence[Arena], due: Due) -> tuple[Sequence[Update | None], str]:
        updates, words = super()._updates(arenas, due)
        weighed = "weighted by steps" if self._by_steps else ""
        return updates, ", ".join(word for word in (words, weighed) if word)

    def _set_share(self, seconds_a_step: float) -> None:
        mine = max(1e-9, *self.comm.within(seconds_a_step))
        fastest = min(float(seconds) for seconds in self.comm.collect(mine))
        self.share = max(1, int(self.period * (fastest / mine)))
