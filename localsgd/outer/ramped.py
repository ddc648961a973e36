"""``Ramped``: Nesterov momentum that rises over the first rounds."""

from __future__ import annotations

from localsgd.comm.reduction.formulas import nesterov_step
from localsgd.outer.outer_optimizer import Block, OuterOptimizer, ScalarStep, apply_formula


class Ramped(OuterOptimizer):
    """As ``SGD(momentum=m, nesterov=True)``, with m = min(momentum, k / (k + ramp)) in round k.

    The first changes are the largest, and mostly not noise. Full momentum would repeat them for
    many rounds, from which a training with few rounds does not recover.
    """

    state_keys = ("momentum_buffer",)

    def __init__(self, momentum: float, ramp: int) -> None:
        self.momentum, self._ramp = momentum, ramp

    def _momentum_in(self, number: int) -> float:
        return min(self.momentum, number / (number + self._ramp))

    def scalar_step_in(self, number: int) -> ScalarStep:
        momentum = self._momentum_in(number)
        return nesterov_step, (0.0, momentum, momentum)

    def update(self, block: Block) -> None:
        apply_formula(self.scalar_step_in(block.round), block, "momentum_buffer")

    def __repr__(self) -> str:
        return f"outer.Ramped({self.momentum}, {self._ramp})"
