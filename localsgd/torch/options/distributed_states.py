"""Lets ``torch.distributed.checkpoint`` load an averager's state with the entries that were saved.

torch fills the state dict of the object that loads, and demands each of its keys from the folder.
But the keys depend on the release and on how far training has come. So before torch plans what to
read, our state dicts get the keys that the folder has.

A rank gets the state that it has saved, if there is one, and otherwise that of the lowest rank. In
folders of 0.10.0 and earlier, each value of a state may come from another rank. Such a state then
names no rank. One with a single writer is whole, but other ranks may load it, too.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Container, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from localsgd.arrays.resizing import SavedStates
from localsgd.checks import caller_level, is_called_by
from localsgd.comm.support.patches import Feature, Function
from localsgd.core.state import SAVED_BY

Path = tuple[str | int, ...]

# Keys by which the states of an averager and of a ``ShardSampler`` are recognized.
_SIGNATURES = ({"schedule", "step", "settled"}, {"position", "order of epoch 0"})
_WHOLE = "whole"
_OF_RANK = "of rank "
# The entry of a state that is saved before the ranks have compared what torch has loaded.
HAS_OWN_STATE = "has own state"
# The entry of a parameter group that has the averager's state, for torch's ``get_state_dict``.
IN_GROUP = "averager_state"
_PACKAGE = "torch.distributed.checkpoint"
_PLANNER = f"{_PACKAGE}.default_planner:DefaultLoadPlanner"

_SAVED_KEYS = Feature(
    "loading with torch.distributed.checkpoint",
    lost="torch.distributed.checkpoint may drop or miss entries of an averager's state",
    is_required=True,
    needs={f"{_PACKAGE}._traverse": ["set_element"]},
    attributes={
        _PLANNER: ["flatten_state_dict", "mappings"],
        f"{_PACKAGE}.metadata": ["planner_data", "storage_data", "state_dict_metadata", "fqn"],
        f"{_PACKAGE}.filesystem": ["relative_path"],
    },
    parameters={f"{_PLANNER}.set_up_planner": ["state_dict", "metadata"]},
)


def follow_saved_keys() -> None:
    """Call it when a state dict is made, which the program may then pass to torch's ``load``."""
    if not _SAVED_KEYS.install() and is_called_by(f"{_PACKAGE}.state_dict_loader"):
        _SAVED_KEYS.use()


def own_key() -> str | None:
    """The entry of a saved state that has this rank's; None for rank 0, whose is the state."""
    rank = dist.get_rank() if dist.is_initialized() else 0
    return f"{_OF_RANK}{rank}" if rank else None


@_SAVED_KEYS.patch(_PLANNER, "set_up_planner")
def _set_up_planner(
    original: Function,
    planner: Any,
    state_dict: Any,
    metadata: Any = None,
    *rest: Any,
    **named: Any,
) -> None:
    original(planner, state_dict, metadata, *rest, **named)
    if planner.flatten_state_dict and isinstance(getattr(metadata, "planner_data", None), Mapping):
        for path, state in our_states(state_dict, ()):
            _take_saved_keys(planner, state, path)


def our_states(value: object, path: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    """The states of averagers and samplers in a nested state dict, with their paths."""
    if isinstance(value, dict) and any(keys <= value.keys() for keys in _SIGNATURES):
        yield path, value
    elif isinstance(value, Mapping):
        for key, entry in value.items():
            yield from our_states(entry, (*path, str(key)))
    elif isinstance(value, list):
        for index, entry in enumerate(value):
            yield from our_states(entry, (*path, index))


def _take_saved_keys(planner: Any, state: dict[str, Any], prefix: Path) -> None:
    """Gives a state, and the planner's flat copy of it, room for what is saved under its path."""
    from torch.distributed.checkpoint._traverse import set_element

    of_all_ranks = paths_below(prefix, planner.metadata.planner_data)
    saved = _of_this_rank(of_all_ranks)
    if not saved and prefix[-1:] != (IN_GROUP,):
        return
    if not saved:
        warnings.warn(
            "the checkpoint has only the averager's step, so anchor and outer momentum restart",
            stacklevel=caller_level(),
        )
    # For keys that it does not load, torch would look among those that its version 2.3 has made.
    others = of_all_ranks.keys() - saved.keys()
    entries = planner.metadata.state_dict_metadata.items()
    used = {name: entry for name, entry in entries if name not in others}
    planner.metadata = replace(planner.metadata, state_dict_metadata=used)
    is_whole = _has_one_writer(planner.metadata, saved)
    state.clear()
    for name in paths_below(prefix, planner.mappings):
        del planner.state_dict[name], planner.mappings[name]
    for name, path in saved.items():
        if path == (SAVED_BY, "rank"):
            if not is_whole:
                continue
            set_element(state, (SAVED_BY, _WHOLE), True)
        stored = planner.metadata.state_dict_metadata[name]
        room = None
        if hasattr(stored, "size"):
            room = torch.empty(stored.size, dtype=stored.properties.dtype, device="cpu")
        set_element(state, path, room)
        planner.state_dict[name] = room
        planner.mappings[name] = prefix + path
    # torch saves no empty dicts, such as the setting for exact gradients.
    for step_and_setting in state.get("settings", {}).get("past") or ():
        if len(step_and_setting) == 1:
            step_and_setting.append({})


def _of_this_rank(saved: Mapping[str, Path]) -> dict[str, Path]:
    """Chooses among the states of the ranks that are saved under one key."""
    by_key: dict[str | None, dict[str, Path]] = {}
    for name, path in saved.items():
        if str(path[0]).startswith(_OF_RANK):
            by_key.setdefault(str(path[0]), {})[name] = path[1:]
        else:
            by_key.setdefault(None, {})[name] = path
    return by_key.get(own_key()) or by_key.get(None) or next(iter(by_key.values()), {})


def _has_one_writer(metadata: Any, names: Container[str]) -> bool:
    """By torch's files, such as ``__1_0.distcp`` of rank 1; False for another kind of storage."""
    places = metadata.storage_data if isinstance(metadata.storage_data, Mapping) else {}
    writers = set()
    for index, place in places.items():
        if getattr(index, "fqn", None) in names:
            if not (writer := re.match(r"__\d+_", str(getattr(place, "relative_path", "")))):
                return False
            writers.add(writer[0])
    return len(writers) == 1


def paths_below(prefix: Path, paths: Mapping[str, Path]) -> dict[str, Path]:
    """The rest of each path that continues the prefix."""
    depth = len(prefix)
    return {name: path[depth:] for name, path in paths.items() if path[:depth] == prefix != path}


def as_of_one_rank(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Marks a state that has passed through torch, which may have given it to other ranks."""
    if "rank" not in state.get(SAVED_BY, ()):
        return state
    return {**state, SAVED_BY: {**state[SAVED_BY], _WHOLE: True}}


def is_of_one_rank(state: object) -> bool:
    """Whether torch has loaded this state, with all arrays from one of several ranks."""
    saved_by = state.get(SAVED_BY) if isinstance(state, Mapping) else None
    return saved_by is not None and _WHOLE in saved_by and saved_by["size"] > 1


def mixes_ranks(state: object) -> bool:
    """Whether torch has loaded this state, with each array from any of several ranks."""
    saved_by = state.get(SAVED_BY) if isinstance(state, Mapping) else None
    return saved_by is not None and "rank" not in saved_by and saved_by["size"] > 1


def without_incomplete_averager(saved: SavedStates) -> SavedStates:
    """An optimizer's states; without "averager" unless all ranks had their own. Collective."""
    if HAS_OWN_STATE not in saved.own.get("averager", ()):
        return saved
    if not saved.total(lambda rank, state: not state["averager"].get(HAS_OWN_STATE)):
        return saved
    return saved.converted(lambda state: {key: state[key] for key in state if key != "averager"})
