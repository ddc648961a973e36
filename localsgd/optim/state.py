"""The memory of an optimizer's state, and checks of a saved state before it is loaded.

A ``state_dict`` has parameter names as keys, so it does not depend on the number of workers or the
order of arenas. State dicts of torch.optim, with positions as keys, can be loaded too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from localsgd.arrays import Arena, FlatArrays, Layout
from localsgd.checks import checked_count
from localsgd.comm.communicator import Array
from localsgd.store.borrowing import IS_BORROWING

if TYPE_CHECKING:
    from localsgd.optim.optimizer import Optimizer


class StateMemory:
    """The state of parameters of one arena, in their order: one buffer for every key.

    Attributes:
        layout: has the dtype of the arithmetic and the state.
        shared: the keys whose buffer the ranks of a host can read.
    """

    def __init__(self, arena: Arena, names: Iterable[str]) -> None:
        self.arena = arena
        names = sorted(names, key=arena.layout.numbers.__getitem__)
        shapes = tuple(arena[name].shape for name in names)
        self.layout = Layout(tuple(names), shapes, np.promote_types(arena.dtype, np.float32))
        self.buffers: dict[str, FlatArrays] = {}
        self.shared: set[str] = set()

    def add(self, key: str, allocate: Callable[[int, np.dtype[Any]], Array]) -> None:
        """Makes a new buffer for a key."""
        flat = allocate(self.layout.count, self.layout.dtype)
        self.buffers[key] = FlatArrays(self.layout, flat)


@dataclass(frozen=True)
class Loaded:
    """What a call of ``load_state_dict`` has loaded, by parameter name.

    Attributes:
        taken: the parameters whose state was loaded.
        missing: parameters of this optimizer without state in the state dict.
        unknown: parameters in the state dict that this optimizer does not have.
    """

    taken: tuple[str, ...]
    missing: tuple[str, ...]
    unknown: tuple[str, ...]


def read_saved(
    state_dict: Mapping[str, Any],
    groups: Sequence[Mapping[str, Any]],
    views: Mapping[str, Array],
    rules: Optimizer,
    *,
    strict: bool,
) -> tuple[list[dict[str, Any]], dict[str, dict[str, Array]], Loaded]:
    """The groups and the state by parameter name, if they fit these groups.

    Args:
        groups: the optimizer's own groups; unless ``strict`` they keep their hyperparameters.
        views: every parameter, by name.
        strict: whether groups and parameters must be the same.
    """
    for key in ("state", "param_groups"):
        if not isinstance(state_dict, Mapping) or key not in state_dict:
            raise ValueError(
                f"an optimizer's state dict must have {key!r}, got {_keys(state_dict)}"
            )
    _check_form(state_dict["param_groups"], state_dict["state"])
    saved_groups, state = _by_name(state_dict["param_groups"], state_dict["state"], groups)
    own = [name for group in groups for name in group["params"]]
    unknown = tuple(str(name) for name in state if name not in views)
    taken = [dict(group) for group in groups]
    if strict:
        if len(saved_groups) != len(groups):
            raise ValueError(f"param_groups must be {len(groups)} groups, got {len(saved_groups)}")
        if unknown:
            raise ValueError(f"state must be of parameters of this optimizer, got {unknown[0]!r}")
        taken = [
            _read_group(index, group, list(mine["params"]), rules)
            for index, (group, mine) in enumerate(zip(saved_groups, groups, strict=True))
        ]
    read = {
        name: _read_state(name, state[name], view, rules)
        for name, view in views.items()
        if state.get(name)
    }
    return (
        taken,
        {name: values for name, values in read.items() if values},
        Loaded(
            tuple(name for name in own if state.get(name)),
            tuple(name for name in own if not state.get(name)),
            unknown,
        ),
    )


def _check_form(groups: object, state: object) -> None:
    entries = list(groups) if isinstance(groups, Sequence) else [None]
    for group in entries:
        if not isinstance(group, Mapping) or not isinstance(group.get("params"), Sequence):
            raise TypeError(f"param_groups must be dicts with 'params', a list, got {groups!r}")
    if not isinstance(state, Mapping) or not all(isinstance(s, Mapping) for s in state.values()):
        raise TypeError(f"state must be a dict of dicts by parameter, got {state!r}")


def _by_name(
    groups: Sequence[Mapping[str, Any]],
    state: Mapping[Any, Mapping[str, Any]],
    own: Sequence[Mapping[str, Any]],
) -> tuple[Sequence[Mapping[str, Any]], Mapping[Any, Mapping[str, Any]]]:
    """Replaces positions in groups and state by names, if they are torch.optim's."""
    if not any(isinstance(index, int) for group in groups for index in group["params"]):
        return groups, state
    name_of: dict[Any, str] = {}
    for number, (group, ours) in enumerate(zip(groups, own, strict=False)):
        expected = ours["params"]
        if len(group["params"]) != len(expected):
            raise ValueError(
                f"group {number} must have {len(expected)} params, {list(expected)}, "
                f"got {len(group['params'])} positions"
            )
        # Since version 2.6 torch also saves names, if the optimizer was given some.
        saved = group.get("param_names", ())
        names = saved if set(saved) == set(expected) else expected
        name_of.update(zip(group["params"], names, strict=True))
    known = {"initial_lr", "name", *own[0]} - {"scheduled_lr"}
    named = [
        {key: value for key, value in group.items() if key in known}
        | {"params": [name_of.get(index, index) for index in group["params"]]}
        for group in groups
    ]
    return named, {name_of.get(index, index): values for index, values in state.items()}


def _read_group(
    index: int, group: Mapping[str, Any], names: list[str], rules: Optimizer
) -> dict[str, Any]:
    if set(group["params"]) != set(names):
        raise ValueError(f"group {index} must have params {names}, got {group['params']}")
    try:
        return {**group, **rules.checked(group), "params": names}
    except KeyError as error:
        raise ValueError(f"group {index} must have {error}, got {_keys(group)}") from None


def _read_state(
    name: str, saved: Mapping[str, Any], param: Array, rules: Optimizer
) -> dict[str, Array]:
    found: dict[str, Array] = {}
    for key, value in saved.items():
        if key == "step" and rules.counts_steps:
            found[key] = np.array(_step_of(name, value))
        elif key not in rules.state_keys:
            raise ValueError(
                f"state of {name!r} must have keys of {list(rules.state_keys)}, got {key!r}"
            )
        elif value is not None:
            found[key] = _array_of(name, key, value, param)
    if rules.counts_steps and found and "step" not in found:
        raise ValueError(f"state of {name!r} must have 'step', got {sorted(found)}")
    return found


def _step_of(name: str, value: object) -> int:
    if hasattr(value, "__array__") and np.asarray(value).shape == ():
        value = np.asarray(value).item()
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return checked_count(f"'step' of {name!r}", value, at_least=0)


def _array_of(name: str, key: str, value: object, param: Array) -> Array:
    # numpy cannot convert a bfloat16 tensor.
    if str(getattr(value, "dtype", "")) == "torch.bfloat16":
        value = value.float()  # type: ignore[attr-defined]
    array = np.asarray(value)
    if array.dtype.kind not in "fiu" and array.dtype.name != "bfloat16":
        raise TypeError(f"{key!r} of {name!r} must be an array of numbers, got {array.dtype}")
    if array.shape != param.shape:
        raise ValueError(f"{key!r} of {name!r} must have shape {param.shape}, got {array.shape}")
    return array.astype(np.promote_types(param.dtype, np.float32), copy=not IS_BORROWING.get())


def _keys(value: object) -> str:
    return str(list(value)) if isinstance(value, Mapping) else repr(value)
