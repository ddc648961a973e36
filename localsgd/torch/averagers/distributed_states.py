"""Lets ``torch.distributed.checkpoint`` load an averager's state with the entries that were saved.

torch fills the state dict of the object that loads, and demands each of its keys from the folder.
But the keys depend on the release and on how far training has come. So before torch plans what to
read, our state dicts get the keys that the folder has.

Of values that differ between ranks, torch saves any one. Such a state therefore names no rank.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from functools import cache, wraps
from typing import Any

import torch

from localsgd.engine.state import SAVED_BY

Path = tuple[str | int, ...]

# Keys by which the states of an averager and of a ``ShardSampler`` are recognized.
_SIGNATURES = ({"schedule", "step", "settled"}, {"position", "order of epoch 0"})


def follow_saved_keys() -> None:
    """Call it when a state dict is made, which the program may then pass to torch's ``load``."""
    module = sys.modules.get("torch.distributed.checkpoint.default_planner")
    if planner := getattr(module, "DefaultLoadPlanner", None):
        _patch(planner)


@cache
def _patch(planner: Any) -> None:
    original = planner.set_up_planner

    @wraps(original)
    def set_up_planner(
        self: Any, state_dict: Any, metadata: Any = None, is_coordinator: bool = False
    ) -> None:
        original(self, state_dict, metadata, is_coordinator)
        if self.flatten_state_dict and isinstance(getattr(metadata, "planner_data", None), Mapping):
            for path, state in _our_states(state_dict, ()):
                _take_saved_keys(self, state, path)

    planner.set_up_planner = set_up_planner


def _our_states(value: object, path: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    if isinstance(value, dict) and any(keys <= value.keys() for keys in _SIGNATURES):
        yield path, value
    elif isinstance(value, Mapping):
        for key, entry in value.items():
            yield from _our_states(entry, (*path, str(key)))
    elif isinstance(value, list):
        for index, entry in enumerate(value):
            yield from _our_states(entry, (*path, index))


def _take_saved_keys(planner: Any, state: dict[str, Any], prefix: Path) -> None:
    """Gives a state, and the planner's flat copy of it, room for what is saved under its path."""
    from torch.distributed.checkpoint._traverse import set_element

    saved = _below(prefix, planner.metadata.planner_data)
    if not saved:
        return
    state.clear()
    for name in _below(prefix, planner.mappings):
        del planner.state_dict[name], planner.mappings[name]
    for name, path in saved.items():
        if path == (SAVED_BY, "rank"):
            continue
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


def _below(prefix: Path, paths: Mapping[str, Path]) -> dict[str, Path]:
    """The rest of each path that continues the prefix."""
    depth = len(prefix)
    return {name: path[depth:] for name, path in paths.items() if path[:depth] == prefix != path}


def mixes_ranks(state: object) -> bool:
    """Whether torch has loaded this state, with each array from any of several ranks."""
    saved_by = state.get(SAVED_BY) if isinstance(state, Mapping) else None
    return saved_by is not None and "rank" not in saved_by and saved_by["size"] > 1
