"""Trains with an optimizer that the program has written, whose groups hold plain arrays."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from functools import wraps
from typing import Any

from localsgd.arrays.trees import leaves
from localsgd.checks import Uses
from localsgd.comm import NON_MEMBER, Workers
from localsgd.core.averager import ModelAverager
from localsgd.core.deciding import is_fixed
from localsgd.core.group_arrays import GroupArrays
from localsgd.core.plain_arrays import LazyArrays
from localsgd.core.protocols import Stateful
from localsgd.core.refusals.unchanged_arrays import UnchangedArrays
from localsgd.core.synchronizer import Synchronizer

# The wrapper's entries in a state dict, and where an optimizer's entries of these names go.
_RENAMED = {key: f"optimizer.{key}" for key in ("step", "averager", "buffers")}
_AVERAGE = ModelAverager.average_parameters


class ArraySynchronizer(Synchronizer):
    """Reads the arrays from ``param_groups`` in each round, so the optimizer may replace them."""

    _lazy_params: LazyArrays | None = None
    # The ``Uses.version`` during which ``prepare_step`` has nothing to do.
    _prepared_for: object = None

    def __init__(self, optim: Any, averager: Any) -> None:
        """Collective with an averager of ``localsgd.averagers``."""
        super().__init__(optim, averager)
        self._arrays = GroupArrays()
        self._arrays.agree(optim, self.core)
        self._unchanged = UnchangedArrays()

    @property
    def params(self) -> list[Any]:
        return self._arrays.listed(self.optim)

    def step_with(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Takes a step with the arguments of the optimizer's ``step``; returns its result."""
        skips = False
        if self._prepared_for is not Uses.version or self.is_closed:
            skips = self.prepare_step(skips=False)
        unchanged = self._unchanged
        is_watched = unchanged.steps_left > 0 and not skips
        if is_watched:
            unchanged.before_step(self.optim, args, kwargs)
        result = None if skips else self.optim.step(*args, **kwargs)
        if is_watched:
            unchanged.after_step(self.optim)
        is_warming_up = self.is_warming_up
        if self._ends is not None:
            self.announce("step", by_gradient=is_warming_up)
        if is_warming_up:
            self._average_in_warmup(0 if skips else self.averager.counting.samples_of_step)
        # A method that the program has written gets a real list.
        is_ours = getattr(self.averager.average_parameters, "__func__", None) is _AVERAGE
        had_round = self.count_step(self._lazy_params if is_ours else None) is True
        if (had_round or is_warming_up) and unchanged.steps_left:
            unchanged.after_average(self.optim)
        return result

    def _flush_averager(self) -> object:
        core = self.core
        if core is not None and core.comm is not NON_MEMBER and core.comm.size > 1:
            self._unchanged.check(self.optim, core.comm, core.step)
        had_round = super()._flush_averager()
        if self._unchanged.steps_left:
            self._unchanged.after_average(self.optim)
        return had_round

    def _check_sharing(self, model: object) -> None:
        """Also decides what steps need, until a part is replaced or another training begins."""
        super()._check_sharing(model)
        core = self.core
        if core is None or not core.rule.takes_plain_arrays:
            return
        self._lazy_params = LazyArrays(self._arrays.listed, self.optim)
        needs_begin = core.rule.keeps_arrays
        needs_each_step = needs_begin or self.rate is not None or isinstance(core.comm, Workers)
        if self._checked_sharing is not None and not needs_each_step:
            self._prepared_for = self._checked_sharing[0]

    def set_part(self, name: str, part: object) -> None:
        super().set_part(name, part)
        self._prepared_for = None
        self._lazy_params = None

    def _model(self) -> object:
        return id(self.optim)

    def begin(self) -> None:
        core = self.core
        if core is None or core.rule.begun:
            return
        if self._arrays.has_new_keys(self.optim):
            self._arrays.agree(self.optim, core)
        self._arrays.share_with(core)
        core.begin(self.params)

    def _discard_gradients(self) -> None:
        if hasattr(self.optim, "zero_grad"):
            self.optim.zero_grad()

    def inner_state(self) -> dict[str, Any]:
        return _renamed(_state_of(self.optim))

    @property
    def inner_part(self) -> Stateful:
        return _InnerPart(self.optim)

    @property
    def saves_averager(self) -> bool:
        """False if the step is all that the averager needs to resume."""
        core = self.core
        if core is None:
            return super().saves_averager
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


def passing_arguments(step: Callable[..., float | None]) -> Callable[..., Any]:
    """Lets the wrapper's ``step`` take the arguments of the program's optimizer, if it has one."""

    @wraps(step)
    def dispatch(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        sync = self._sync
        if isinstance(sync, ArraySynchronizer):
            return sync.step_with(args, kwargs)
        return step(self, *args, **kwargs)

    return dispatch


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
