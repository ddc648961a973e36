"""Elastic averaging SGD (EASGD), also with look-ahead (EAMSGD).

The look-ahead is how far Nesterov momentum has moved the parameters ahead. With v = -lr · buffer, a
step of SGD is, for x = params - momentum · v,

    v = momentum · v - lr · gradient(x + momentum · v)        x = x + v

at a constant learning rate, so the paper's x is params + lr · momentum · buffer. If the rate
changes, the buffer stays the same, as in torch.

Source: Zhang, Choromanska and LeCun (arXiv 1412.6651), Algorithm 2.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Unpack

import numpy as np

from localsgd.arrays import Arena
from localsgd.averagers import Ahead, ElasticAverager
from localsgd.checks import agreed_among, checked_flag
from localsgd.comm.communicator import Array, Communicator
from localsgd.core.averager import ModelAverager
from localsgd.core.schedules import Schedule
from localsgd.core.wiring import agreed_schedule
from localsgd.methods.method import (
    Keywords,
    LocalOptimizer,
    Method,
    Options,
    require_exact,
    schedule_of,
)
from localsgd.optim import SGD

# Name, group and momentum buffer of every parameter of an optimizer that has one, as in its arena.
type Momenta = Callable[[Any], Iterable[tuple[str, Mapping[str, Any], Array]]]


def _look_ahead(momenta: Momenta, optim: Any, arenas: Sequence[Arena]) -> list[Array]:
    """How far the momentum of SGD has moved the parameters ahead: ``-lr · momentum · buffer``."""
    found = [np.zeros_like(arena.flat) for arena in arenas]
    views: dict[str, Array] = {}
    for arena, flat in zip(arenas, found, strict=True):
        views.update(arena.layout.views(flat))
    for name, group, buffer in momenta(optim):
        if name in views and group["nesterov"]:
            view = views[name]
            factor = -float(group["lr"]) * float(group["momentum"])
            view[...] = (buffer * factor).reshape(view.shape)
    return found


class EASGD(Method):
    """Elastic averaging: workers and a common center move towards each other in every round.

    ``mean()`` returns the center. ``localsgd.averagers.ElasticAverager`` has the formulas. With
    ``look_ahead`` and SGD with Nesterov momentum it is EAMSGD. Source: Zhang, Choromanska and LeCun
    (arXiv 1412.6651).
    """

    def __init__(
        self,
        optim: LocalOptimizer,
        period: int | Schedule = 10,
        *,
        beta: float = 0.9,
        alpha: float | None = None,
        look_ahead: bool = False,
        **options: Unpack[Options],
    ) -> None:
        """Collective.

        Args:
            optim: takes the local steps; plain SGD in the paper.
            period: steps per round, or a schedule; 1, 4, 16 and 64 in the paper.
            beta: how far the center moves to the workers' mean, in (0, 1].
            alpha: how far a worker moves to the center; None means ``beta`` divided by the number
                of workers.
            look_ahead: whether to compute the move to the center at the parameters without
                momentum, as in EAMSGD; needs SGD with ``nesterov=True``.
            options: as in ``LocalSGD``.

        Raises:
            TypeError, ValueError, MismatchError: as ``LocalSGD``.
        """

        def make(comm: Communicator, steps: Keywords, rounds: Keywords) -> ModelAverager:
            require_exact(comm, "EASGD", rounds["compress"])
            schedule = agreed_schedule(comm, lambda: schedule_of(period, steps))
            ahead = agreed_among(comm, "look-aheads", prepare, lambda made: [str(made is not None)])
            return ElasticAverager(
                schedule, comm, beta=beta, alpha=alpha, ahead=ahead, guard=rounds["guard"]
            )

        def prepare() -> Ahead | None:
            if not checked_flag("look_ahead", look_ahead):
                return None
            momenta = self._momenta_of(optim)
            for group in self._as_one(optim).param_groups:
                if not group["nesterov"]:
                    raise ValueError(
                        "look_ahead must have SGD with nesterov=True in every group, got momentum "
                        f"{group['momentum']} without it"
                    )
            return partial(_look_ahead, momenta, optim)

        super().__init__(optim, make, **options)

    @staticmethod
    def _momenta_of(optim: Any) -> Momenta:
        """Returns the momenta of an optimizer; raises TypeError unless it is SGD."""
        if not isinstance(optim, SGD):
            raise TypeError(f"look_ahead must have an optim.SGD, got a {type(optim).__name__}")
        return lambda optim: (
            (name, group, optim.state[name]["momentum_buffer"])
            for group in optim.param_groups
            for name in group["params"]
            if "momentum_buffer" in optim.state.get(name, {})
        )
