"""Trains with an optimizer that the program has written, whose groups hold plain arrays."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from copy import deepcopy
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from localsgd.arrays.trees import leaves
from localsgd.comm import NON_MEMBER
from localsgd.core.averager import ModelAverager
from localsgd.core.deciding import is_fixed
from localsgd.core.group_arrays import GroupArrays
from localsgd.core.options.warmup import is_warming_up
from localsgd.core.plain_arrays import LazyArrays
from localsgd.core.protocols import Stateful
from localsgd.core.refusals.unchanged_arrays import UnchangedArrays
from localsgd.core.stages import Calls

if TYPE_CHECKING:
    from localsgd.core.optimizer import PostLocalSGDOptimizer

# The wrapper's entries in a state dict, and where an optimizer's entries of these names go.
_RENAMED = {key: f"optimizer.{key}" for key in ("step", "averager", "buffers")}
_AVERAGE = ModelAverager.average_parameters


class OwnOptimizer:
    """Reads the arrays from ``param_groups`` in each round, so the optimizer may replace them."""

    def __init__(self, optim: Any, core: ModelAverager | None) -> None:
        """Collective with an averager of ``localsgd.averagers``."""
        self.arrays = GroupArrays()
        self.arrays.agree(optim, core)
        self._unchanged = UnchangedArrays()

    def params(self, optim: Any, core: ModelAverager | None) -> tuple[LazyArrays, object]:
        """As ``PostLocalSGDOptimizer._params_for_averager``."""
        params = LazyArrays(self.arrays.listed, optim)
        # A method that the program has written gets a real list.
        is_ours = core is not None and getattr(core.average_parameters, "__func__", 0) is _AVERAGE
        is_lazy = core is not None and is_ours and core.rule.takes_plain_arrays
        return params, params if is_lazy else None

    def begins_once(self, core: ModelAverager | None) -> bool:
        """Whether the averager never needs to begin again, not even after a load."""
        return core is None or (core.rule.takes_plain_arrays and not core.rule.keeps_arrays)

    def begin_with_arrays(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        """The stage that lets the averager begin, with the arrays in their agreed order."""
        optim = training.optim
        core = training._core
        if core is None:
            return calls

        def begin() -> None:
            if core.rule.begun:
                return
            if self.arrays.has_new_keys(optim):
                self.arrays.agree(optim, core)
            self.arrays.share_with(core)
            core.begin(self.arrays.listed(optim))

        return replace(calls, begin=begin)

    def watch_arrays(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        """The stage with which a flush refuses an optimizer that changes none of its arrays."""
        optim = training.optim
        core = training._core
        unchanged = self._unchanged

        def step(*args: Any, **kwargs: Any) -> Any:
            unchanged.before_step(optim)
            result = calls.step(*args, **kwargs)
            unchanged.after_step(optim)
            if not unchanged.steps_left:
                training._stages.invalidate()
            return result

        def count() -> object:
            was_averaged = core is not None and is_warming_up(core)
            had_round = calls.count()
            if (was_averaged or had_round is True) and unchanged.steps_left:
                unchanged.after_average(optim)
            return had_round

        def flush() -> object:
            if core is not None and core.comm is not NON_MEMBER and core.comm.size > 1:
                unchanged.check(optim, core.comm, core.step)
            had_round = calls.flush()
            if unchanged.steps_left:
                unchanged.after_average(optim)
            return had_round

        if not unchanged.steps_left:
            return replace(calls, flush=flush)
        return replace(calls, step=step, count=count, flush=flush)

    def state_of(self, optim: Any) -> dict[str, Any]:
        """The optimizer's entries in the wrapper's state dict."""
        return _renamed(_state_of(optim))

    def loader_of(self, optim: Any) -> Stateful:
        """The object that loads these entries."""
        return _InnerPart(optim)

    def needs_state_of(self, core: ModelAverager) -> bool:
        """False if the step is all that the averager needs to resume."""
        if not type(core).__module__.startswith("localsgd."):
            return True
        has_samples = core.counting.ledger.samples[0] is not None
        needs_last_round = core.rule.guard.verify is not None or core.counting.ledger.uneven
        if core.rule.state.replaced.is_replaced:
            return True
        return (
            core.rule.keeps_arrays or has_samples or needs_last_round or not is_fixed(core.schedule)
        )


class _InnerPart:
    """Gives the optimizer exactly the entries that it has saved."""

    def __init__(self, optim: Any) -> None:
        self._optim = optim

    def state_dict(self) -> dict[str, Any]:
        """A copy, with which a failed load is undone; the parameters in it stay the same."""
        params = leaves([group["params"] for group in self._optim.param_groups]).values()
        return deepcopy(_renamed(_state_of(self._optim)), {id(array): array for array in params})

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        state = _restored(state_dict, _state_of(self._optim))
        if hasattr(self._optim, "load_state_dict"):
            self._optim.load_state_dict(state)
        elif state:
            raise TypeError(
                f"{type(self._optim).__name__} needs load_state_dict to load {list(state)}"
            )


def _state_of(optim: Any) -> Mapping[str, Any]:
    state = optim.state_dict() if hasattr(optim, "state_dict") else {}
    if not isinstance(state, Mapping):
        raise TypeError(
            f"{type(optim).__name__}.state_dict() must return a dict, got a {type(state).__name__}"
        )
    return state


def _renamed(state: Mapping[str, Any]) -> dict[str, Any]:
    return {_RENAMED.get(key, key): value for key, value in state.items()}


def _restored(saved: Mapping[str, Any], known_keys: Collection[str]) -> dict[str, Any]:
    """The optimizer's entries of a state dict, which it may also have saved without the wrapper."""
    state = dict(saved)
    for key, renamed in _RENAMED.items():
        if renamed in state:
            state[key] = state.pop(renamed)
        elif key not in known_keys:
            state.pop(key, None)
    return state
