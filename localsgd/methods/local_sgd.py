"""Local SGD: workers average every few steps, also in the background or with a slow momentum."""

from __future__ import annotations

from typing import Unpack

from localsgd import outer
from localsgd.averagers import OverlappedAverager
from localsgd.core.schedules import Schedule
from localsgd.methods.method import LocalOptimizer, Method, Options, periodic, with_outer


class LocalSGD(Method):
    """Local SGD with any inner optimizer: workers average every ``period`` steps.

    >>> import numpy as np
    >>> from localsgd import Arena, LocalSGD, optim
    >>> params = Arena({"w": np.zeros(3)})
    >>> training = LocalSGD(optim.SGD(params, lr=0.5), period=8)
    >>> params.grad["w"] += [1.0, 2.0, 3.0]
    >>> training.step()
    >>> params["w"]
    array([-0.5, -1. , -1.5])
    """

    _round_options = ("outer", "merge", "participation")

    def __init__(
        self, optim: LocalOptimizer, period: int | Schedule, **options: Unpack[Options]
    ) -> None:
        """Collective: numbers and options must be equal on all ranks.

        Args:
            optim: takes the local steps; or a list of optimizers with different parameters.
            period: steps per round, at least 1; rounds follow steps p, 2p, 3p, …. Or any schedule,
                such as ``when(…)``, which also counts the steps of a warm-up.
            warmup_steps: the number of first steps in which workers average their gradients.
            comm: the workers that take part; None means those of the parameters.
            gradients, state, buffers, rate: as in ``PostLocalSGDOptimizer``.
            compress, error_feedback, guard, merge, participation: as in ``ModelAverager``.
            outer: an optimizer of ``localsgd.outer``, or a class for ``outer.using``, as in
                ``partial(optim.Adam, lr=0.1)``.
            spread: the rounds before which the distance in ``metrics`` is measured; ``every(10)``
                means every tenth. It costs another average and two copies of the parameters.
            fault_tolerant: whether to continue without lost workers, by a ``Survival`` that
                becomes the attribute ``survival``.
            synchronous_steps: like ``warmup_steps``, but without ``gradients`` these steps average
                parameters.

        Raises:
            TypeError, ValueError: for an invalid argument.
            MismatchError: on every rank, if the numbers differ or those of another rank are
                invalid.
        """
        super().__init__(optim, periodic(period), **options)


class OverlappedSGD(Method):
    """Local SGD whose rounds run in the background; the mean arrives ``delay`` steps later.

    No step is lost. Source: Zhu et al., DaSGD (arXiv 2006.00441).
    """

    _round_options = ("outer", "merge")

    def __init__(
        self,
        optim: LocalOptimizer,
        period: int,
        delay: int = 1,
        **options: Unpack[Options],
    ) -> None:
        """Collective.

        Args:
            optim: takes the local steps.
            period: steps per round.
            delay: the steps during which a round runs, at most ``period``.
            options: as in ``LocalSGD``.

        Raises:
            TypeError, ValueError, MismatchError: as ``LocalSGD``.
        """
        super().__init__(
            optim,
            lambda comm, steps, rounds: OverlappedAverager(
                period, delay, comm, **steps, **with_outer(comm, rounds)
            ),
            **options,
        )


class SlowMo(Method):
    """Local SGD with a slow momentum over rounds, for SGD with a falling learning rate.

    The paper resets the momentum of SGD in each round (``state="reset"``) and keeps the state of
    Adam (``"local"``). Source: Wang et al., SlowMo (arXiv 1910.00643).
    """

    _round_options = ("merge", "participation")

    def __init__(
        self,
        optim: LocalOptimizer,
        period: int | Schedule = 12,
        *,
        alpha: float = 1.0,
        beta: float = 0.6,
        **options: Unpack[Options],
    ) -> None:
        """Collective.

        Args:
            optim: takes the local steps, with the same learning rate in all groups.
            period: steps per round, or a schedule.
            alpha: the slow learning rate, at least 0; 1 in the paper.
            beta: the slow momentum, in [0, 1); 0.4 to 0.8 in the paper.
            options: as in ``LocalSGD``.

        Raises:
            TypeError, ValueError, MismatchError: as ``LocalSGD``.
        """
        inner = self._as_one(optim)
        recipe = periodic(period, lambda: outer.SlowMo(inner, alpha=alpha, beta=beta))
        super().__init__(inner, recipe, **options)
