"""``Turns``: refuses steps that pass several models, or the parts of one, in turn."""

from __future__ import annotations

from collections.abc import Hashable
from collections.abc import Set as AbstractSet

from localsgd.comm import NON_MEMBER
from localsgd.core.rounds import Rounds

# A program that passes parts of its model in turn shows that within so many calls.
_WATCHED_CALLS = 100


class Turns:
    """Watches the first steps after the warm-up.

    Attributes:
        calls_left: how many more steps should call ``watch``.
    """

    def __init__(self, rounds: Rounds, *, allows_rollback: bool = False) -> None:
        """With ``allows_rollback``, a step may abandon a model that no step has returned to."""
        self._rounds = rounds
        self._allows_rollback = allows_rollback
        comm = rounds.counting.comm
        self.calls_left = _WATCHED_CALLS if comm is not NON_MEMBER and comm.size > 1 else 0
        # The parameters of earlier steps; those of the last step are at the end.
        self._models: list[AbstractSet[Hashable]] = []
        # The number of rounds and flushes before the steps with the last model.
        self._rounds_before = 0
        # Whether the steps with the last model have returned to an earlier one.
        self._has_returned = False

    def overlapping(self, params: AbstractSet[Hashable]) -> AbstractSet[Hashable]:
        """The earlier model that has some of these parameters, as after freezing; else these."""
        return next((model for model in self._models if model & params), params)

    def watch(self, model: AbstractSet[Hashable]) -> None:
        """Call it before a step, with a value that identifies each parameter.

        Raises:
            ValueError: if the step returns to an earlier model, and leaves out parameters of the
                last one, which has had neither a round nor a flush.
        """
        counting = self._rounds.counting
        if counting.step < counting.initial_steps:
            return
        if model and self._models[-1:] != [model]:
            self._change_to(model)
        self.calls_left -= 1
        if not self.calls_left:
            self._models.clear()

    def _change_to(self, model: AbstractSet[Hashable]) -> None:
        rounds = self._rounds.count
        returns = model in self._models
        if returns:
            is_rollback = self._allows_rollback and not self._has_returned
            if self._models[-1] - model and rounds == self._rounds_before and not is_rollback:
                raise ValueError(
                    "average_parameters() must get the whole model, since each call counts as a "
                    "step, got different arrays in turn: pass all arrays in one list, or make an "
                    "averager for each model. To freeze an array, call flush() first. If one model "
                    "cycles through buffers, keep it in one of them"
                )
            self._models.remove(model)
        self._models.append(model)
        self._rounds_before = rounds
        self._has_returned = returns
