"""Loads the states of all parts, or of none if one fails on any rank."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np

from localsgd.arrays.arena import NamedViews
from localsgd.checks import agreed
from localsgd.comm.communicator import Array, Communicator
from localsgd.operations.checkpoint.in_place import InPlaceLoader
from localsgd.operations.checkpoint.load_plan import LoadPlan, shared_with
from localsgd.operations.checkpoint.rank_files import parameters_key
from localsgd.operations.checkpoint.savable import Part, state_if_any
from localsgd.operations.checkpoint.trees import arrays_in, checksum, nodes


class Loading:
    """One load.

    The plan cannot know which arrays an object's ``load_state_dict`` writes to. So the dicts are
    checked after each such object, and objects that are not loaded are checked at the end.
    """

    def __init__(
        self, parts: Mapping[str, Part], states: Mapping[str, Any], plan: LoadPlan
    ) -> None:
        self._parts = parts
        self._states = states
        self._plan = plan
        self._loader = InPlaceLoader(plan.separated, plan.followers)
        self._previous: dict[str, Any] = {}
        self._loaded: list[str] = []
        self._mixed_entries = [path for path in plan.filled if parts[path[0]].is_mixed]
        # The checksums of the arrays of objects that are not loaded.
        self._untouched: dict[str, Counter[int]] = {}
        has_mixed = any(parts[name].is_mixed for name in states)
        for name, part in parts.items():
            if name in states:
                # It may have no state until earlier parts are loaded, and is then asked again.
                with suppress(Exception):
                    self._previous[name] = self._copy_of(part)
            elif has_mixed and part.owns_arrays:
                self._loader.protect(state_if_any(part))
                self._untouched[name] = _checksums(part)

    def _copy_of(self, part: Part) -> Any:
        state = part.state()
        if part.outlasts_load:
            return state
        if part.owns_arrays:
            self._loader.protect(state)
        # An arena allows no deep copy.
        arenas = {id(node): node.copy() for node in nodes(state) if isinstance(node, NamedViews)}
        return deepcopy(state, arenas)

    def run(self, comm: Communicator, names: Sequence[str]) -> None:
        """Loads these parts in their order. Collective."""
        try:
            for name in names:
                load = partial(self._load_part, name, is_last=name == names[-1])
                agreed(comm, f"the saved {name}", load, lambda _: [])
        except BaseException:
            for name in self._loaded:
                self._parts[name].load(self._previous[name])
            raise

    def _load_part(self, name: str, *, is_last: bool) -> None:
        if parameters_key(name) in self._states:
            self._load(parameters_key(name))
        self._load(name)
        if is_last:
            self._require_untouched()

    def _load(self, name: str) -> None:
        part = self._parts[name]
        if name not in self._previous:
            self._previous[name] = self._copy_of(part)
        self._loaded.append(name)
        if part.is_mixed:
            self._loader.load(part.values, part.convert(self._states[name], True), (name,))
        else:
            self._separate(name, part.values)
            part.load(self._states[name])
        if part.owns_arrays:
            self._require_dicts_intact(name)

    def _separate(self, name: str, flat: object) -> None:
        if isinstance(flat, MutableMapping):
            for key in [key for key in flat if (name, key) in self._plan.separated]:
                flat[key] = flat[key].copy()

    def _require_dicts_intact(self, name: str) -> None:
        """Raises ValueError if this object has written other values into the array of a dict."""
        expected = arrays_in(self._states)
        previous = arrays_in(self._previous)
        for path, entry in self._plan.filled.items():
            if entry.is_fixed or path in self._plan.tied:
                continue
            # With another number of ranks, the object may get the saved values instead of the mean.
            allowed = [expected[path], entry.saved]
            if path[0] not in self._loaded:
                allowed.append(previous[path])
            if not _has_only(entry.array, allowed):
                raise shared_with(path, name)

    def _require_untouched(self) -> None:
        """Raises ValueError if a mixed dict has filled an array of an unloaded object."""
        for name, before in self._untouched.items():
            lost = before - _checksums(self._parts[name])
            previous = arrays_in(self._previous) if lost else {}
            for path in self._mixed_entries if lost else ():
                original = checksum(previous[path])
                is_changed = checksum(self._plan.filled[path].array) != original
                if original in lost and is_changed and path not in self._plan.followers:
                    raise shared_with(path, name)


def _checksums(part: Part) -> Counter[int]:
    return Counter(map(checksum, arrays_in(state_if_any(part)).values()))


def _has_only(array: Array, allowed: list[Array]) -> bool:
    """Whether each element is NaN, or equals that of one of these arrays."""
    is_allowed = array != array
    for values in allowed:
        is_allowed |= array == values
    return bool(np.all(is_allowed))
