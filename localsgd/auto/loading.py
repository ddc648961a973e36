"""``Loading``: loads states of ``AutoSGD``, whose entries depend on the setting in them.

Scripts for DDP load the state of rank 0 on all ranks. It has only that rank's part of anchor, outer
momentum and unsent values, so these start again from the model. Loading is not collective: the
ranks find that out together when training continues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from localsgd.auto.schedule import AutoSchedule
from localsgd.auto.setting import Setting
from localsgd.comm.log import log
from localsgd.engine.engine import Engine
from localsgd.engine.state import SAVED_BY
from localsgd.resizing import SavedStates
from localsgd.store import Value, weakly

_KEY = "settings"


class Loading:
    """Saves the settings of an averager with its state, and loads both."""

    def __init__(self, engine: Engine, plan: AutoSchedule, arrange: Callable[[int], None]) -> None:
        """``arrange`` makes the fragments and arrays of the plan's setting, from a step on."""
        self._engine, self._plan, self._arrange = engine, plan, arrange
        self._lacks_arrays = False
        engine.state.declare(_KEY, Value(self, "_settings"))
        engine.state.before_loading = weakly(self._follow)

    def load(self, state: Mapping[str, Any]) -> None:
        """As ``ModelAverager.load_state_dict``."""
        if not isinstance(state, Mapping) or _KEY not in state:
            raise ValueError(
                "AutoSGD must load a state of AutoSGD, got one of another method: load it without "
                "its 'averager', and training continues from the model"
            )
        own = self._engine.state
        is_foreign = own.of_another_rank(state) and not own.shares_optimizer
        with self._undone(only_after_error=True):
            # Arrays that are in parts wait for ``begin``, on the rank that has saved them, too.
            self._follow(state, always=SAVED_BY in state)
            if is_foreign:
                state = {**state, "fragments": own.saved()["fragments"], SAVED_BY: None}
            own.load(state)
        self._lacks_arrays = is_foreign
        if self._plan.chooser is not None:
            self._plan.chooser.resume(self._engine.counting.step)

    def is_incomplete(self) -> bool:
        """Whether a rank has loaded a state without its own arrays; says so once. Collective."""
        comm, own = self._engine.counting.comm, [self._engine.arrays.are_loaded, self._lacks_arrays]
        loaded, lacking = zip(*comm.collect_ranks(own, label="the loaded state"), strict=True)
        self._lacks_arrays = False
        is_incomplete = any(lacking) or (any(loaded) and not all(loaded))
        if is_incomplete and comm.rank == comm.part == 0:
            log.warning(
                "workers have loaded the optimizer's state of another rank, so outer momentum "
                "starts again, and the run does not continue bit for bit. For that, let each rank "
                "save its own state, as Checkpoints does"
            )
        return is_incomplete

    def resized(self, saved: SavedStates) -> dict[str, Any]:
        """As ``ModelAverager.resized_state``."""
        with self._undone(only_after_error=False):
            self._follow(saved.own)
            return self._engine.state.resized(saved)

    @contextmanager
    def _undone(self, *, only_after_error: bool) -> Iterator[None]:
        self._engine.arrays.finish_rounds()
        before, undoes = self._engine.state.snapshot(), True
        try:
            yield
            undoes = not only_after_error
        finally:
            if undoes:
                self._engine.state.put_back(before)

    def _follow(self, state: Mapping[str, Any], *, always: bool = False) -> None:
        """Takes up the settings of a state, with new fragments and arrays, unless it has them."""
        if _KEY in state and (always or state[_KEY] != self._settings):
            saved = state[_KEY]
            self._plan.past = {step: Setting.of(options) for step, options in saved["past"]}
            self._arrange(saved["since"])

    @property
    def _settings(self) -> dict[str, Any]:
        return self._plan.saved

    @_settings.setter
    def _settings(self, saved: Mapping[str, Any]) -> None:
        self._follow({_KEY: saved})
