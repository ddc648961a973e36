"""``Loop``: recognizes what a loop for DDP does between its steps.

Under DDP, a backward pass through ``ddp.module`` is not averaged, and a decision that depends on
the gradients is the same on all workers. Here the hooks are on the parameters, and in local steps
each worker has other gradients.
"""

from __future__ import annotations

from weakref import ref

from torch.nn import Module

from localsgd.dependents import ACTIVITY

# After this many steps in a row without discarded gradients, discarding them is no habit.
_CLEAN_STEPS = 2


class Loop:
    """Follows the calls of ``zero_grad`` and ``step`` of one optimizer."""

    def __init__(self, model: Module) -> None:
        self._model = ref(model)
        self._trains_in_eval = self._is_in_eval
        # The clean steps in a row, and the steps of all trainings after this one's last.
        self._clean, self._all_steps = 0, -1

    @property
    def _is_in_eval(self) -> bool:
        model = self._model()
        return model is not None and not model.training

    def belongs_to_step(self) -> bool:
        """False for a pass in eval mode, as for a saliency map, unless the model trains in it."""
        return self._trains_in_eval or not self._is_in_eval

    def clears(self, *, has_gradients: bool) -> bool:
        """Records a ``zero_grad``; returns whether it ends a step that this worker has skipped.

        A GAN or SAM discards gradients, too, but in every step, or after another optimizer's.
        """
        if self._all_steps < 0:
            self._trains_in_eval = self._is_in_eval
        if has_gradients and self._clean < _CLEAN_STEPS:
            self._clean = -1
        return has_gradients and self._clean >= _CLEAN_STEPS and self._all_steps == ACTIVITY.steps

    def steps(self) -> None:
        """Records a step that is about to be counted."""
        self._trains_in_eval = self._is_in_eval
        self._clean, self._all_steps = self._clean + 1, ACTIVITY.steps + 1
