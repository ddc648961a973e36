"""SlowMo: outer momentum that follows the inner learning rate.

Source: Wang et al., SlowMo (arXiv 1910.00643), Algorithm 1.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

from localsgd.checks import checked_number
from localsgd.comm.reduction.formulas import sgd_step, slowmo_step
from localsgd.outer.outer_optimizer import Block, OuterOptimizer, ScalarStep, apply_formula


@runtime_checkable
class HasGroups(Protocol):
    """An optimizer; only its learning rates are used."""

    @property
    def param_groups(self) -> Sequence[Mapping[str, Any]]: ...


_NONE = (0, 0.0, 0.0, 0.0)
type RateOf = HasGroups | Callable[[], float]


class SlowMo(OuterOptimizer):
    """Outer momentum that stays in proportion when the inner learning rate changes.

        u      = beta · u + delta / gamma              gamma: the mean inner rate of the round
        anchor = anchor - alpha · gamma · u

    The paper has one learning rate per round. If the rate falls within a round, dividing by the
    last one would make ``u`` too large, so the mean is used.

    With a constant rate this is ``SGD(lr=alpha, momentum=beta)``. If the inner rate of a round is
    0, the result is the mean, and ``u`` does not change.

    Attributes:
        rates: the learning rates since the last round: their number, sum, minimum and maximum.
    """

    state_keys = ("slow_momentum",)

    def __init__(self, inner: RateOf, *, alpha: float = 1.0, beta: float = 0.5) -> None:
        """
        Args:
            inner: the optimizer that takes the local steps, with the same learning rate in all
                groups, or a function that returns the learning rate.
            alpha: the slow learning rate, at least 0.
            beta: the slow momentum, in [0, 1); 0.4 to 0.8 in the paper.
        """
        if not isinstance(inner, HasGroups) and not callable(inner):
            raise TypeError(f"inner must be an optimizer or a function, got {inner!r}")
        if isinstance(inner, HasGroups) and any("lr" not in group for group in inner.param_groups):
            raise TypeError(
                f"inner must have a learning rate in its groups, got {inner!r}: give "
                "outer.SlowMo a function that returns the rate instead"
            )
        self._inner = inner
        self.alpha = checked_number("alpha", alpha)
        self.beta = checked_number("beta", beta, below=1.0)
        self._gamma = 0.0
        self.rates = _NONE
        if isinstance(inner, HasGroups):
            self._rate()

    @property
    def kept(self) -> tuple[str, ...]:
        return self.state_keys if self.beta else ()

    def count_step(self) -> None:
        rate, (steps, total, least, most) = self._rate(), self.rates
        lowest = min(least, rate) if steps else rate
        self.rates = steps + 1, total + rate, lowest, max(most, rate)

    def begin_round(self) -> str:
        steps, total, least, most = self.rates
        if least == most:
            # A computed mean could be rounded.
            self._gamma = most if steps else self._rate()
        else:
            self._gamma = total / steps
        self.rates = _NONE
        return f"{self!r} at rate {self._gamma}"

    def scalar_step(self) -> ScalarStep | None:
        return self._formula() if self._gamma else None

    def update(self, block: Block) -> None:
        if self._gamma:
            apply_formula(self._formula(), block, "slow_momentum")

    def _formula(self) -> ScalarStep:
        alpha = float(self.alpha)
        beta = float(self.beta)
        if not beta:
            return sgd_step, (1 - alpha,)
        return slowmo_step, (1 - alpha, beta, alpha * self._gamma * beta, self._gamma)

    def _rate(self) -> float:
        if not isinstance(self._inner, HasGroups):
            return checked_number("the inner learning rate", self._inner())
        rates = [float(group["lr"]) for group in self._inner.param_groups]
        if not rates or min(rates) != max(rates):
            raise ValueError(f"groups must have one learning rate under SlowMo, got {rates}")
        return checked_number("the inner learning rate", rates[0])

    def __repr__(self) -> str:
        inner = type(self._inner).__name__ if isinstance(self._inner, HasGroups) else "function"
        return f"outer.SlowMo({inner}, alpha={self.alpha}, beta={self.beta})"
