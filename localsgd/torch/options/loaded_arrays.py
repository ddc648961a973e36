"""``LoadedArrays``: loads an anchor and outer state that may not be complete.

``torch.distributed.checkpoint`` may have given a rank the arrays of another one. Loading is not
collective, so the ranks compare what they have got before their next step.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from localsgd.checks import caller_level
from localsgd.comm import NON_MEMBER, MismatchError
from localsgd.torch.model.placement import Placement
from localsgd.torch.options.distributed_states import HAS_OWN_STATE, is_of_one_rank, mixes_ranks
from localsgd.torch.options.earlier_states import leave_out_frozen, may_include_frozen

if TYPE_CHECKING:
    from localsgd.torch.adapter import TensorAdapter

_NOT_SAVED = (
    "torch.distributed.checkpoint has not saved each rank's anchor and outer momentum, so these "
    "restart. localsgd.torch.Checkpoints saves them"
)
_DOES_NOT_FIT = "the saved anchor and outer momentum do not fit this training, so these restart: {}"


class LoadedArrays:
    """The last load of one averager."""

    def __init__(self, placement: Placement) -> None:
        self._placement = placement
        placement.before_start = leave_out_frozen
        # None unless the state is from torch.distributed.checkpoint, and was not compared yet.
        self._has_own_state: bool | None = None
        self._before: Mapping[str, Any] = {}

    @property
    def are_pending(self) -> bool:
        """Whether the ranks must call ``agree`` before the next step."""
        return self._has_own_state is not None

    def entries(self) -> dict[str, Any]:
        """What a state needs if it is saved before that."""
        return {HAS_OWN_STATE: self._has_own_state} if self.are_pending else {}

    def copy_for(self, adapter: TensorAdapter) -> LoadedArrays:
        copied = LoadedArrays(adapter.placement)
        copied._has_own_state = self._has_own_state
        copied._before = self._before
        return copied

    def load(self, state: Mapping[str, Any]) -> None:
        """As ``load_state_dict``; call it on a new object."""
        needs_own_state = not self._placement.rule.state.takes_other_ranks
        was_own = state.get(HAS_OWN_STATE) if isinstance(state, Mapping) else None
        if needs_own_state and (was_own or is_of_one_rank(state) or mixes_ranks(state)):
            self._load_distributed(state)
            return
        self._load_whole(state)
        if was_own is not None:
            # It begins again together with the ranks that must discard their state.
            self._placement.reset()
            self._has_own_state = False

    def _load_whole(self, state: Mapping[str, Any]) -> None:
        optim = self._placement.optim
        may_fit = optim is None or not may_include_frozen(state, optim.param_groups)
        self._placement.load_state_dict(state, may_fit=may_fit)

    def _load_distributed(self, state: Mapping[str, Any]) -> None:
        """Loads only the step if the arrays do not fit."""
        rule = self._placement.rule
        self._has_own_state = False
        if rule.state.of_another_rank(state) or mixes_ranks(state):
            self._load_step(state["step"], _NOT_SAVED)
            return
        before = rule.state_dict()
        try:
            self._load_whole(state)
        except (TypeError, ValueError) as error:
            self._load_step(state["step"], _DOES_NOT_FIT.format(error))
            return
        self._has_own_state = True
        self._before = before

    def begin_or_restart(self, begin: Callable[[], None]) -> None:
        """Whether the loaded arrays fit may show only in ``begin``. Collective."""
        before = self._before
        have_loaded = self.agree()
        try:
            begin()
        except ValueError as error:
            if not have_loaded or isinstance(error, MismatchError):
                raise
            self._undo(before, _DOES_NOT_FIT.format(error))
            begin()

    def agree(self) -> bool:
        """Whether torch has loaded each rank's own state; if not, all restart. Collective."""
        rule = self._placement.rule
        is_own = self._has_own_state
        before = self._before
        self._has_own_state = None
        self._before = {}
        # A rank that has loaded nothing cannot know whether the others have.
        may_lack_state = not rule.state.takes_other_ranks and rule.arrays.are_divided
        if rule.comm is NON_MEMBER or (is_own is None and (rule.begun or not may_lack_state)):
            return False
        have_own = rule.comm.collect_ranks(bool(is_own), label="the loaded state")
        if all(have_own) or not any(have_own):
            return all(have_own)
        # The program may have set numbers since, such as the outer rate; only other ranks can tell.
        numbers = None if is_own else rule.state_dict()["hyperparameters"]
        of_ranks = rule.comm.collect_ranks(numbers, label="the outer optimizer's numbers")
        if is_own:
            self._undo({**before, "hyperparameters": of_ranks[have_own.index(False)]}, _NOT_SAVED)
        elif is_own is None:
            self._placement.reset()
        return False

    def _undo(self, before: Mapping[str, Any], warning: str) -> None:
        """Keeps the loaded step, and the samples that the program has recorded since."""
        rule = self._placement.rule
        step = rule.step
        samples = rule.counting.ledger.of_step
        self._placement.reset()
        rule.load_state_dict(before)
        self._load_step(step, warning)
        if samples is not None:
            rule.counting.record(samples)

    def _load_step(self, step: int, warning: str) -> None:
        warnings.warn(warning, stacklevel=caller_level())
        self._placement.reset()
        self._placement.rule.counting.step = int(step)
        self._placement.rule.start_period()
