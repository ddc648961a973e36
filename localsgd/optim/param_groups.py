"""Checks parameter groups that a user passes or edits."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from operator import is_
from typing import TYPE_CHECKING, Any

import numpy as np

from localsgd.arrays import Arena, Subset
from localsgd.checks import as_plain, checked_flag, checked_number
from localsgd.comm.communicator import Communicator

if TYPE_CHECKING:
    from localsgd.optim.optimizer import Optimizer

# What a group may have besides parameters and hyperparameters.
EXTRAS = ("initial_lr", "scheduled_lr", "name")

type Group = dict[str, Any]
type ParamsLike = Arena | Subset | Sequence[Arena | Subset] | Sequence[Mapping[str, Any]]


class Snapshot:
    """Notices that groups were edited, by identity: 1 equals True, but is no valid flag."""

    def __init__(self, groups: Sequence[Group]) -> None:
        self._entries = _entries_of(groups)
        self._is_constant = all(
            _is_constant(value)
            for group in groups
            for key, value in group.items()
            if key != "params"
        )

    def matches(self, groups: Sequence[Group]) -> bool:
        """Whether all hyperparameters are known to be unchanged."""
        entries = _entries_of(groups)
        is_comparable = self._is_constant and len(entries) == len(self._entries)
        return is_comparable and all(map(is_, entries, self._entries))


def _entries_of(groups: Sequence[Group]) -> list[object]:
    entries: list[object] = []
    for group in groups:
        entries += group
        entries += group.values()
    return entries


def _is_constant(value: object) -> bool:
    """False if it can change in place, as a list of betas can."""
    if isinstance(value, tuple):
        return all(map(_is_constant, value))
    return value is None or isinstance(value, (float, int, str, np.number, np.bool_))


def as_groups(params: object) -> list[Mapping[str, Any]]:
    """The groups, from any of the forms in ``ParamsLike``."""
    if isinstance(params, Arena | Subset):
        return [{"params": params}]
    if not isinstance(params, Sequence) or isinstance(params, str) or not params:
        raise TypeError(
            "params must be an Arena, a Subset, or a sequence of these or of parameter groups, "
            f"got {params!r}"
        )
    if all(isinstance(entry, Mapping) and not isinstance(entry, Arena) for entry in params):
        return list(params)
    return [{"params": list(params)}]


def subsets_of(group: Mapping[str, Any]) -> list[Subset]:
    """The parameters that a user passed as ``"params"`` of a group."""
    if "params" not in group:
        raise ValueError(f"a parameter group must have 'params', got {sorted(group)}")
    given = group["params"]
    entries = given if isinstance(given, Sequence) else [given]
    if not entries or not all(isinstance(entry, Arena | Subset) for entry in entries):
        raise TypeError(
            "'params' of a group must be an Arena or a Subset such as arena.subset(['w']), got "
            f"{given!r}"
        )
    return [Subset(e, e.names) if isinstance(e, Arena) else e for e in entries]


def prepared(
    optim: Optimizer, comm: Communicator, given: Mapping[str, Any], taken: set[str]
) -> Group:
    """The group that a user passed, with all hyperparameters.

    Args:
        optim: the optimizer that gets the group.
        comm: the workers that train the optimizer's parameters.
        taken: the parameters that the optimizer has; those of the group are added.
    """
    subsets, hyperparameters = subsets_of(given), optim.checked({**optim.defaults, **given})
    for subset in subsets:
        if subset.arena.comm is not comm:
            raise ValueError("arenas of one optimizer must belong to one communicator, got two")
        for name in subset.names:
            if name in taken:
                raise ValueError(f"a parameter must be in one group only, got {name!r} twice")
            shape = subset.arena[name].shape
            if optim.dimensions not in (None, len(shape)):
                raise ValueError(
                    f"parameters of {type(optim).__name__} must have {optim.dimensions} "
                    f"dimensions, got {name!r} of shape {shape}"
                )
        taken.update(subset.names)
    unknown = [key for key in given if key not in {"params", *hyperparameters, *EXTRAS}]
    if unknown:
        raise ValueError(
            f"a parameter group must have keys of {sorted(hyperparameters)}, got {unknown[0]!r}"
        )
    extras = {key: given[key] for key in EXTRAS if key in given}
    names = [name for subset in subsets for name in subset.names]
    return {**extras, "params": names, **hyperparameters}


def check_groups(groups: Sequence[Group], known: Mapping[str, object]) -> None:
    """Raises unless each group lists known parameters, and none is listed twice.

    Converts ``"params"`` to a list of names, for example from a ``Subset``.
    """
    for group in groups:
        given = group.get("params")
        if isinstance(given, Arena | Subset):
            given = given.names
        if not isinstance(given, Sequence) or isinstance(given, str):
            raise TypeError(f"'params' of a group must be a list of names, got {given!r}")
        group["params"] = given if isinstance(given, list) else list(given)
    for name, count in Counter(name for group in groups for name in group["params"]).items():
        if name not in known:
            raise ValueError(
                "'params' of a group must be names of parameters that the optimizer was given, "
                f"got {name!r}: add it with add_param_group"
            )
        if count > 1:
            raise ValueError(f"a parameter must be in one group only, got {name!r} twice")


def lines_of(groups: Sequence[Group]) -> list[str]:
    """One line per group and hyperparameter, for comparison between ranks."""
    return [
        f"group {index}: {key}={sorted(value) if key == 'params' else value!r}"
        for index, group in enumerate(groups)
        for key, value in group.items()
    ]


def checked_betas(name: str, betas: object) -> tuple[float, ...]:
    """Checks the two decay rates, each in [0, 1)."""
    betas = as_plain(betas)
    if not isinstance(betas, tuple | list) or len(betas) != 2:
        raise TypeError(f"{name} must be two numbers, got {betas!r}")
    return tuple(
        checked_number(f"{name}[{index}]", beta, below=1.0) for index, beta in enumerate(betas)
    )


# Checks of the hyperparameters that several optimizers have.
CHECKS: Mapping[str, Callable[[str, Any], Any]] = {
    "lr": checked_number,
    "lr_decay": checked_number,
    "weight_decay": checked_number,
    "initial_accumulator_value": checked_number,
    "eps": checked_number,
    "momentum": checked_number,
    "dampening": partial(checked_number, at_least=-inf),
    "alpha": partial(checked_number, below=1.0),
    "betas": checked_betas,
    "amsgrad": checked_flag,
    "centered": checked_flag,
    "nesterov": checked_flag,
    "maximize": checked_flag,
}
