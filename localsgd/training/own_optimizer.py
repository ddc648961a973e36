"""Trains with an optimizer that the program has written, whose groups hold plain arrays."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from functools import wraps
from typing import Any

from localsgd.arrays.trees import arrays_to_average, leaves
from localsgd.checks import agreed_among
from localsgd.comm import NON_MEMBER
from localsgd.schedules import is_fixed
from localsgd.training.parts import Stateful
from localsgd.training.synchronizer import Synchronizer

# The wrapper's entries in a state dict, and where an optimizer's entries of these names go.
_RENAMED = {key: f"optimizer.{key}" for key in ("step", "averager", "buffers")}


class ArraySynchronizer(Synchronizer):
    """Reads the arrays from ``param_groups`` in each call, so the optimizer may replace them."""

    def __init__(self, optim: Any, averager: Any) -> None:
        """Collective with an averager of ``localsgd.averagers``."""
        super().__init__(optim, averager)
        comm = NON_MEMBER if self.core is None else self.core.comm
        agreed_among(comm, "param_groups", lambda: arrays_to_average(self.params), lambda _: ())

    @property
    def params(self) -> list[Any]:
        groups = self.optim.param_groups
        if not isinstance(groups, Sequence) or not all(map(_is_group, groups)):
            raise TypeError(
                'param_groups must be a list of dicts with "params", as in [{"params": [w, b]}]'
            )
        return list(leaves([group["params"] for group in groups]).values())

    def step_with(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Takes a step with the arguments of the optimizer's ``step``; returns its result."""
        skips = self.prepare_step(skips=False)
        result = None if skips else self.optim.step(*args, **kwargs)
        self.announce("step")
        self.count_step()
        return result

    def _check_sharing(self) -> None:
        self._require_own_averager(id(self.optim))

    def begin(self) -> None:
        if self.core is not None and not self.core.begun:
            self.core.begin(self.params)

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
        has_samples = core.engine.counting.ledger.samples[0] is not None
        needs_last_round = core.guard.verify is not None or core.uneven
        return core.keeps_arrays or has_samples or needs_last_round or not is_fixed(core.schedule)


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
        if isinstance(self._sync, ArraySynchronizer):
            return self._sync.step_with(args, kwargs)
        return step(self, *args, **kwargs)

    return dispatch


def _is_group(group: object) -> bool:
    return isinstance(group, Mapping) and "params" in group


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
