"""``ElasticAverager``: workers and a common center move towards each other (EASGD).

Source: Zhang, Choromanska and LeCun, Deep learning with elastic averaging SGD (arXiv 1412.6651). A
round follows the local steps, and the next gradient is computed after it, as in Wang and Joshi,
Cooperative SGD (arXiv 1808.07576). In the original paper, both use the same parameters; for small
rates the difference is negligible.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from localsgd.arrays import Arena, FlatArrays
from localsgd.checks import agreed_among, checked_number
from localsgd.comm import NON_MEMBER, NotFiniteError
from localsgd.comm.communicator import Array, Update
from localsgd.comm.groups.conversion import CommLike
from localsgd.core.averager import ModelAverager, OfRule
from localsgd.core.guard import RAISING, Guard
from localsgd.core.options.anchored import Anchored
from localsgd.core.rounds import Due
from localsgd.core.rule import Setup
from localsgd.core.schedules import Schedule
from localsgd.core.supports import Supports
from localsgd.outer import SGD
from localsgd.store import Value

# For every arena, how far its parameters are ahead of the point where the force acts; new arrays.
type Ahead = Callable[[Sequence[Arena]], Sequence[Array]]


class ElasticAverager(ModelAverager):
    """In a round, every worker moves towards the center, and the center towards the workers' mean.

        parameters = parameters - alpha (parameters - center)
        center     = center + beta (mean of the parameters - center)

    Both use the values from before the round. Evaluate the center: ``mean_of`` returns it. It
    starts as the initial parameters, and is sharded over the ranks. ``flush`` gives all workers
    their mean, and does not move the center.

    Attributes:
        alpha, beta: the moving rates of the workers and of the center.
    """

    alpha = OfRule[float]()

    def __init__(
        self,
        schedule: Schedule,
        comm: CommLike | None = None,
        *,
        beta: float = 0.9,
        alpha: float | None = None,
        ahead: Ahead | None = None,
        guard: Guard | None = RAISING,
    ) -> None:
        """Collective, with errors as in ``ModelAverager``; everything must be equal on all ranks.

        Args:
            schedule, comm: as in ``ModelAverager``.
            beta: how far the center moves towards the mean, in (0, 1].
            alpha: how far a worker moves towards the center, in (0, 1]; None for ``beta`` divided
                by the number of workers, which makes the force symmetric.
            ahead: how far parameters are ahead of the point where the force acts; None: not at all.
            guard: as in ``ModelAverager``, but it cannot leave out workers or verify.
        """
        comm = self._workers_of(comm)

        def prepare() -> tuple[float, float]:
            center = checked_number("beta", beta, above=0, at_most=1)
            workers = 1 if comm is NON_MEMBER else comm.size
            own = center / workers if alpha is None else alpha
            return checked_number("alpha", own, above=0, at_most=1), center

        places = "ahead" if ahead is not None else "in place"
        rates = agreed_among(comm, "moving rates", prepare, lambda made: [repr(made), places])
        own_rate, self.beta = rates
        rule = partial(Elastic, alpha=own_rate, ahead=ahead)
        super().__init__(schedule, comm, outer=SGD(self.beta), guard=guard, rule=rule)


class Elastic(Anchored):
    """The center is the anchor of an outer SGD, and workers mix its former value into theirs."""

    supports = Supports(leaving_out=False, verify=False)

    def __init__(self, setup: Setup, alpha: float, ahead: Ahead | None) -> None:
        super().__init__(setup)
        self.alpha = alpha
        self._ahead = ahead
        self.state.declare_numbers(self, "alpha")
        # The default rate depends on the number of workers at the start.
        self.state.for_joining["alpha"] = Value(self, "alpha")

    @property
    def mix(self) -> float:
        return 1 - self.alpha

    def evaluate(self, copies: Sequence[FlatArrays]) -> None:
        if not self.begun and not self.step:
            super().evaluate(copies)
            return
        self.arrays.outer.kept.require_begun()
        for index, copy in enumerate(copies):
            copy.flat[...] = self.arrays.outer.kept.whole(index, "anchor")

    def combine(self, arenas: Sequence[Arena], due: Due, weight: float | None) -> float | None:
        if not self._looks_ahead(due):
            return super().combine(arenas, due, weight)
        before = [arena.flat.copy() for arena in arenas]
        try:
            self._shift(arenas, -1)
            return super().combine(arenas, due, weight)
        except NotFiniteError:
            # The finite values were already averaged.
            self._shift(arenas, 1)
            raise
        except BaseException:
            for arena, values in zip(arenas, before, strict=True):
                arena.flat[...] = values
            raise

    def follow_round(self, arenas: Sequence[Arena], due: Due) -> None:
        if self._looks_ahead(due):
            self._shift(arenas, 1)

    def _looks_ahead(self, due: Due) -> bool:
        return self._ahead is not None and not due.takes_the_mean

    def _shift(self, arenas: Sequence[Arena], sign: int) -> None:
        """Adds how far the parameters are ahead, or subtracts it."""
        assert self._ahead is not None
        for arena, lead in zip(arenas, self._ahead(arenas), strict=True):
            arena.flat[...] += sign * lead

    def updates(self, arenas: Sequence[Arena], due: Due) -> tuple[Sequence[Update | None], str]:
        updates, words = super().updates(arenas, due)
        if not due.takes_the_mean:
            updates = list(map(self._pulling, range(len(arenas)), arenas, updates))
        return updates, words

    def _pulling(self, index: int, arena: Arena, update: Update | None) -> Update:
        """Moves the center, and gives the workers its former value."""
        assert update is not None

        def pull(part: slice, mean: Array) -> None:
            before = self.arrays.outer.anchor(index, part, arena.flat.size).copy()
            update(part, mean)
            mean[...] = before

        return pull
