"""Converts state dicts of earlier versions of localsgd, in which some entries had other names.

Only this module knows the old names; all code that loads an entry reads it with ``current_entry``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

# Entries that had another key.
_FORMER_KEYS = {"directions": "references"}
# For every entry, its old names and the current ones. "" is the old single array of an arena,
# which had no name.
_NEW_NAMES: Mapping[str, Mapping[str, str]] = {
    "control": {"moved": "sum_of_rates"},
    "copies": {"sums": "sum"},
    "directions": {"": "anchor", "reference": "anchor"},
    "low rank": {"reference": "anchor"},
    "numerators": {"": "numerator"},
    "references": {"": "reference"},
    "slow weights": {"momenta": "momentum"},
}
# Low-rank rounds had outer momentum, and now continue with an outer optimizer that has none.
_WITH_LOW_RANK = "low rank", "fragments"
_MOMENTA = "momentum_buffer", "slow_momentum", "exp_avg"


def current_state(state_dict: Any, keys: Iterable[str]) -> Any:
    """A copy of a state in which these entries have their current names."""
    if not isinstance(state_dict, Mapping):
        return state_dict
    return dict(
        state_dict, **{k: v for key in keys for k, v in current_entry(state_dict, key).items()}
    )


def current_entry(state_dict: Mapping[str, Any], key: str) -> dict[str, Any]:
    """The entry of a state dict under ``key``, with its current names.

    Args:
        state_dict: written by this version or an earlier one; it does not change.
        key: the current key of the entry.

    Returns:
        A dict with only this key; empty if the state dict has no such entry.
    """
    found = key if key in state_dict else _FORMER_KEYS.get(key, key)
    if found not in state_dict:
        return {}
    entry, names = state_dict[found], _NEW_NAMES.get(key)
    entry = entry if names is None else _renamed(entry, names)
    return {key: _without_momentum(entry) if key in _WITH_LOW_RANK else entry}


def frozen_in(state_dict: Any) -> list[str]:
    """The frozen parameters for which an averager's state has no arrays.

    In earlier versions it had arrays for all, which ``"order"`` lists.
    """
    if not isinstance(state_dict, Mapping):
        return []
    return sorted(set(state_dict.get("frozen", ())).difference(state_dict.get("order", ())))


def _without_momentum(entry: Any) -> Any:
    """Drops the outer optimizer's arrays beside those of low-rank rounds, if it had momentum."""
    if isinstance(entry, list):
        return [*map(_without_momentum, entry)]
    if not isinstance(entry, Mapping):
        return entry
    if "right" in entry and any(name in entry for name in _MOMENTA):
        kept = "anchor", "outer steps", "residual", "right"
        return {name: value for name, value in entry.items() if name in kept}
    return {name: _without_momentum(value) for name, value in entry.items()}


def _renamed(entry: Any, names: Mapping[str, str]) -> Any:
    if isinstance(entry, Mapping):
        if all(isinstance(arrays, list) for arrays in entry.values()):
            # For every name, a list of the arrays of all arenas; now each arena has its arrays by
            # name.
            arenas = zip(*entry.values(), strict=True)
            return [_renamed(dict(zip(entry, arrays, strict=True)), names) for arrays in arenas]
        return {names.get(name, name): value for name, value in entry.items()}
    if isinstance(entry, list):
        return [_renamed(of if isinstance(of, Mapping) else {"": of}, names) for of in entry]
    return entry
