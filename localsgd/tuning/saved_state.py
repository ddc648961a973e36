"""``TunedState``: the state of ``AutoSGD``, whose fragments and arrays depend on its settings."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from localsgd.arrays.resizing import SavedStates
from localsgd.comm.support.log import log
from localsgd.core.kept_arrays import Use
from localsgd.core.state import PARTIAL, SAVED_BY, State

# The entry of a state that is saved after loading that of another rank, and before a step.
_LACKS_ARRAYS = "lacks arrays"


class TunedState(State):
    """Arranges the fragments for a state before it loads that.

    Scripts for DDP load the state of rank 0 on all ranks. That is allowed here: the arrays then
    start again from the model, as ``is_incomplete`` explains.

    Attributes:
        arrange_for: gets a state, and whether to replace also arrays that would fit it.
    """

    takes_other_ranks = True
    arrange_for: Callable[[Mapping[str, Any], bool], None]
    # Whether the last ``load`` got the state of another rank, and has left out its arrays.
    _lacks_arrays = False
    # Whether it got a state that says so itself.
    _was_partial = False

    def saved(self) -> dict[str, Any]:
        state = super().saved()
        if self._lacks_arrays:
            state[_LACKS_ARRAYS] = True
        return state

    def load(self, state_dict: Mapping[str, Any]) -> None:
        self._arrays.finish_rounds()
        before = self.snapshot()
        try:
            # Arrays that are in parts wait for ``begin``, on the rank that has saved them, too.
            is_divided = isinstance(state_dict, Mapping) and SAVED_BY in state_dict
            self.arrange_for(state_dict, is_divided)
            is_foreign = self.of_another_rank(state_dict) and not self.shares_optimizer
            if is_foreign:
                empty = self.saved()["fragments"]
                state_dict = {**state_dict, "fragments": empty, SAVED_BY: None}
            super().load(state_dict)
        except BaseException:
            self.put_back(before)
            raise
        self._lacks_arrays = is_foreign or _LACKS_ARRAYS in state_dict
        self._was_partial = PARTIAL in state_dict

    def is_incomplete(self) -> bool:
        """Whether a rank has loaded a state without its own arrays; warns once. Collective.

        Loading is not collective, so the ranks find that out when training continues.
        """
        comm, own = self._counting.comm, [self._arrays.are_loaded, self._lacks_arrays]
        loaded, lacking = zip(*comm.collect_ranks(own, label="the loaded state"), strict=True)
        self._lacks_arrays = False
        is_incomplete = any(lacking) or (any(loaded) and not all(loaded))
        if is_incomplete and comm.rank == comm.part == 0:
            log.warning(
                "workers have loaded the optimizer's state of another rank, so outer momentum "
                "starts again, and the run does not continue bit for bit. For that, let each rank "
                "save its own state, as Checkpoints does"
            )
        was_partial, self._was_partial = self._was_partial, False
        return is_incomplete or was_partial

    def resized(self, saved: SavedStates) -> dict[str, Any]:
        self._arrays.finish_rounds()
        before = self.snapshot()
        try:
            self.arrange_for(saved.own, False)
            return super().resized(saved)
        finally:
            self.put_back(before)

    def take_over(self, state: Mapping[str, Any]) -> None:
        self.arrange_for(state, False)
        super().take_over(state)

    def _load(self, state_dict: Mapping[str, Any], use: Use) -> None:
        self.arrange_for(state_dict, False)
        super()._load(state_dict, use)
