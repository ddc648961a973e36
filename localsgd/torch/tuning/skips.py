"""``Skips``: tells a step that a rank skips from a backward pass that is no step.

In local steps, a rank may discard its gradients while the others use theirs. It must count that as
a step, or it would miss the next round. A GAN or SAM discards gradients, too, but in every step, or
after another optimizer has used the same pass.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable

from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from localsgd.checks import instances_of
from localsgd.torch.device import all_finite
from localsgd.torch.model import local_of

# After this many steps in a row without discarded gradients, discarding them is no habit.
_CLEAN_STEPS = 2
# It becomes one after this many steps in a row that each follow exactly one skip, as when SAM is
# switched on during training. A rank that really skips steps does not do so this regularly.
_HABIT_STEPS = 16


class _TakenSteps(threading.local):
    """The steps of all trainings of a rank, without those that were counted for a discard."""

    count = 0


_TAKEN = _TakenSteps()


class Skips:
    """Learns the habits of one training from its steps and its discarded gradients."""

    def __init__(self) -> None:
        self._clean = 0
        self._has_habit = False
        # The skipped steps since the last real one, and the real ones in a row with one before.
        self._skipped = self._alternations = 0
        self._taken_before_pass = 0

    def record_pass(self) -> None:
        self._taken_before_pass = _TAKEN.count

    def record_step(self, *, is_skipped: bool = False) -> None:
        self._clean += 1
        if is_skipped:
            self._skipped += 1
            return
        _TAKEN.count += 1
        self._alternations = self._alternations + 1 if self._skipped == 1 else 0
        self._skipped = 0
        if self._alternations == _HABIT_STEPS:
            self._clean = 0

    def record_discard(self, params: Iterable[Tensor]) -> bool:
        """Records that their gradients are discarded; returns whether that looks like a skip."""
        if self._clean >= _CLEAN_STEPS:
            return self._taken_before_pass == _TAKEN.count
        # Too early to know the program's habits. Without a scaler, NaN is none of them.
        grads = (param.grad for param in params if param.grad is not None)
        dense = (local_of(grad) for grad in grads if not grad.is_sparse)
        if not self._has_habit and not all_finite(dense) and not has_scaler():
            return True
        self._clean = -1
        self._has_habit = True
        return False


def has_scaler() -> bool:
    return any(scaler.is_enabled() for scaler in instances_of(GradScaler))
