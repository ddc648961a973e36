"""``GroupArrays``: lists the arrays in the ``param_groups`` of a program's own optimizer.

An averager gets a list, so the arrays of dicts must have one order on all ranks, and in a resumed
job. That is the order of a loaded state, or else that of the first rank.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from localsgd.arrays.trees import arrays_to_average, is_reordered, leaves
from localsgd.checks import agreed_beside
from localsgd.comm import NON_MEMBER
from localsgd.core.averager import ModelAverager


def entries_of(optim: Any) -> dict[str, Any]:
    """The entries of all groups by their paths, such as ``"0.w"`` for ``w`` in the first group."""
    groups = optim.param_groups
    if not isinstance(groups, (list, Sequence)) or not all(map(_is_group, groups)):
        raise TypeError(
            'param_groups must be a list of dicts with "params", as in [{"params": [w, b]}]'
        )
    return leaves([group["params"] for group in groups])


class GroupArrays:
    """The order of one training's arrays; the averager saves it with its state."""

    def __init__(self) -> None:
        # Empty if arrays are matched by position: in lists, or if the ranks have different keys.
        self._paths: Sequence[str] = ()
        # The paths in the program's order, if all ranks have that one and outer state needs it.
        self._positions: Sequence[str] = ()

    def agree(self, optim: Any, core: ModelAverager | None) -> None:
        """Checks the arrays, and chooses their order. Collective with an averager of localsgd."""

        def checked_paths() -> list[str]:
            entries = entries_of(optim)
            arrays_to_average(list(entries.values()))
            has_dicts = any(_has_dict(group["params"]) for group in optim.param_groups)
            return list(entries) if has_dicts else []

        if core is None or core.comm is NON_MEMBER:
            checked_paths()
            return
        comm = core.comm
        paths, are_equal = agreed_beside(
            comm, "param_groups", checked_paths, lambda _: (), list, by_part=False
        )
        if not are_equal:
            of_ranks = comm.collect_ranks(paths)
            of_workers = [of_ranks[comm.ranks_of(worker)[comm.part]] for worker in range(comm.size)]
            have_same_keys = all(sorted(theirs) == sorted(paths) for theirs in of_workers)
            paths = of_workers[0] if have_same_keys else []
        self._paths = paths
        self._positions = paths if are_equal and core.rule.keeps_arrays else ()
        self.share_with(core)

    def share_with(self, core: ModelAverager) -> None:
        """Takes the order of the averager's state, or else gives it this one."""
        trained = core.rule.trained
        if is_reordered(self._paths, trained.paths):
            self._paths = trained.paths
        trained.paths = self._paths

    def has_new_keys(self, optim: Any) -> bool:
        """Whether a dict has gained or lost an array since ``agree``."""
        return bool(self._paths) and entries_of(optim).keys() != set(self._paths)

    def listed(self, optim: Any) -> list[Any]:
        """The current arrays in the agreed order, followed by new ones, sorted by key."""
        if not self._paths and (arrays := _only_list(optim.param_groups)):
            return arrays
        entries = entries_of(optim)
        if not self._paths:
            return list(entries.values())
        if len(entries) == len(self._positions) and entries.keys() != set(self._positions):
            # Arrays that were renamed or regrouped keep their anchors.
            entries = dict(zip(self._positions, entries.values(), strict=True))
        known = [entries.pop(path) for path in self._paths if path in entries]
        return known + [entries[path] for path in sorted(entries)]


def _only_list(groups: object) -> list[Any]:
    """The arrays of the usual single group with a list, which need no paths; or else nothing."""
    if type(groups) is list and len(groups) == 1 and type(groups[0]) is dict:
        params = groups[0].get("params")
        if type(params) is list and {*map(type, params)} == {np.ndarray}:
            return params.copy()
    return []


def _is_group(group: object) -> bool:
    return isinstance(group, (dict, Mapping)) and "params" in group


def _has_dict(tree: object) -> bool:
    if isinstance(tree, list | tuple):
        return any(map(_has_dict, tree))
    return isinstance(tree, Mapping)
