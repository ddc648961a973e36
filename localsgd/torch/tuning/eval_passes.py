"""``EvalPasses``: decides when the gradients of a backward pass in eval mode are averaged.

One rank may run such a pass without the others, as for a saliency map, so the pass cannot wait for
them. If its gradients do reach a step, ``step()`` averages them. That is too late for a program
that clips them before, so once a program is seen to train in eval mode, its passes average.
"""

from __future__ import annotations

from weakref import ref

from torch.nn import Module

CHANGED_TOO_EARLY = (
    "gradients of a backward pass in eval mode were changed, as by clipping, before step() "
    "averaged them. Further steps in eval mode clip the mean; for this one to do so, too, call "
    "optimizer.gradients.average() after backward()"
)


class EvalPasses:
    """Follows the mode in which one model takes its steps.

    Attributes:
        mixes_modes: whether a step has had both modes; from then on, every pass averages.
    """

    def __init__(self, model: Module) -> None:
        self._model = ref(model)
        self._trains_in_eval, self._has_stepped = self._is_in_eval, False
        self.mixes_modes = False

    @property
    def _is_in_eval(self) -> bool:
        model = self._model()
        return model is not None and not model.training

    def averages_now(self) -> bool:
        """Whether the current backward pass should average its gradients."""
        return self.mixes_modes or self._trains_in_eval or not self._is_in_eval

    def record_zero_grad(self) -> None:
        """Before the first step, ``zero_grad`` shows the mode of the training."""
        if not self._has_stepped:
            self._trains_in_eval = self._is_in_eval

    def record_step(self, *, ends_in_eval: bool, has_other_pass: bool) -> None:
        """Records a step.

        Args:
            ends_in_eval: whether its last pass left the averaging to the step.
            has_other_pass: whether an earlier one did not.
        """
        self._trains_in_eval, self._has_stepped = self._is_in_eval, True
        self.mixes_modes |= ends_in_eval and (has_other_pass or not self._is_in_eval)
