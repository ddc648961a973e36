"""``Skips``: tells a step that a rank skips from a backward pass that is no step.

In local steps, a rank may discard its gradients while the others use theirs. It must count that as
a step, or it would miss the next round. If all ranks discard theirs, they all count one.
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import Tensor

from localsgd.torch.arrays import local_of
from localsgd.torch.device import all_finite
from localsgd.wrap.ranks import has_scaler
from localsgd.wrap.report import Report

# After this many steps in a row without discarded gradients, discarding them is no habit.
_CLEAN_STEPS = 2


class Skips:
    """Follows the passes and steps of one training.

    Attributes:
        has_gradients: whether those of a pass have been neither used nor discarded.
    """

    def __init__(self, report: Report) -> None:
        self._report, self._clean = report, 0
        self.has_gradients = self._has_habit = False

    def record_step(self) -> None:
        self.has_gradients, self._clean, self._report.last_stepper = False, self._clean + 1, self

    def is_skipped(self, params: Iterable[Tensor]) -> bool:
        """Records that gradients are discarded, and returns whether that counts as a step.

        A GAN or SAM discards gradients, too, but in every step, or after another optimizer's.
        """
        self.has_gradients = False
        if self._clean >= _CLEAN_STEPS:
            return self._report.last_stepper is self
        # Too early to know the program's habits. Without a scaler, NaN is none of them.
        dense = (
            local_of(it.grad) for it in params if it.grad is not None and not it.grad.is_sparse
        )
        if not self._has_habit and not all_finite(dense) and not has_scaler():
            return True
        self._clean, self._has_habit = -1, True
        return False
