"""``Meetings``: the places at which the original workers of asynchronous training do wait.

Each worker counts its meetings in its status page, and continues once all remaining workers have
caught up. Unlike a collective, a meeting has no deadline and survives lost workers. So workers meet
before a collective, and again after it to find out whether it has failed on any of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING
from weakref import proxy

from localsgd.averagers.decoupled.roster import ASKS, CHECKED, FAILED, LOST, PHASE, STOPS
from localsgd.comm import RankFailure

if TYPE_CHECKING:
    from localsgd.averagers.decoupled.exchange import Exchange


class Meetings:
    """One worker's side of the meetings, and of requests for one."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange: Exchange = proxy(exchange)
        self._comm, self._roster = exchange.comm, exchange.roster
        # The number of the last meeting, and of the lost workers that have left the group.
        self._phase = self._lost = 0

    def meet(self, where: str, done: Callable[[], bool] = lambda: True) -> None:
        """Waits until all remaining workers are here, and ``done()`` is true.

        Args:
            where: the operation in which this worker waits, for messages.
        """
        self._phase = phase = self._phase + 1
        roster = self._roster
        self._show(PHASE, phase)
        self._exchange.until(
            lambda: done() and not roster.behind(phase), where, lambda: roster.behind(phase)
        )

    def drop_lost(
        self, where: str, done: Callable[[], bool] = lambda: True, *, always: bool = False
    ) -> None:
        """Meets, and removes the workers from the group that were lost until the previous meeting.

        Args:
            always: whether to connect the group again even if no worker is known to be lost.

        Raises:
            RankFailure: if workers are lost and the job is not fault-tolerant.
        """
        roster = self._roster
        roster.page[LOST] = len(roster.founders) - len(roster.present)
        self.meet(where, done)
        # All remaining workers get the same number, since each has shown what it knew.
        pages = (roster.pages[worker] for worker in roster.founders)
        lost = max(int(page[LOST]) for page in pages if page[PHASE] >= self._phase)
        lost = max(self._comm.within(lost))
        if lost > self._lost or always:
            self._lost = lost
            self._comm.shrink()

    def together[T](self, where: str, work: Callable[[], T]) -> T:
        """Runs collectives. If a worker is lost meanwhile, all others call ``work`` again.

        Raises:
            RankFailure: if workers are lost and the job is not fault-tolerant.
        """
        roster, has_failed = self._roster, False
        self.meet(where)
        while True:
            self.drop_lost(where, always=has_failed)
            try:
                result = work()
            except RankFailure as failure:
                self._comm.continue_without(failure.ranks)
                roster.page[FAILED] = self._phase + 1
            self.meet(where)
            has_failed = any(roster.pages[each][FAILED] == self._phase for each in roster.founders)
            has_failed = any(self._comm.within(has_failed))
            if not has_failed:
                return result

    def ask(self) -> None:
        """Asks the others to come to the next meeting without waiting for their own reason."""
        self._show(ASKS, self._phase + 1)

    @property
    def is_asked(self) -> bool:
        """Whether a worker has asked for the next meeting."""
        roster = self._roster
        return any(roster.pages[worker][ASKS] > self._phase for worker in roster.present)

    def ask_to_stop(self, step: int) -> None:
        """Asks all workers to save and end, after this step. A guest's request has no effect."""
        if not self._roster.page[STOPS]:
            self._show(STOPS, max(1, step))

    def stops_after(self, step: int) -> bool:
        """Whether a worker has asked to stop by this step, for workers that take steps in turn.

        Waits until all have come this far, so that all get the same answer.
        """
        roster = self._roster
        self._show(CHECKED, step)

        def late() -> list[int]:
            behind = roster.behind(self._phase + 1)
            return [worker for worker in behind if roster.pages[worker][CHECKED] < step]

        self._exchange.until(lambda: not late(), "a checkpoint", late)
        return any(0 < roster.pages[worker][STOPS] <= step for worker in roster.founders)

    def _show(self, word: int, value: int) -> None:
        self._roster.page[word] = value
        self._exchange.mirror.wake()
