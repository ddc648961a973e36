"""Which objects can be saved, and how their state is read and restored."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Mapping, MutableMapping, Sequence, ValuesView
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.random import MT19937, Generator, RandomState

from localsgd.arrays import Arena, Rule, resized_buffers
from localsgd.arrays.means import is_inexact
from localsgd.arrays.resizing import Resizing, SavedStates
from localsgd.comm.communicator import Array
from localsgd.comm.dtypes import FLOATS
from localsgd.core.averager import ModelAverager
from localsgd.operations.checkpoint.in_place import InPlaceLoader, replace_all
from localsgd.operations.checkpoint.sections import Section, saved_rules
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, children, nodes
from localsgd.store.borrowing import is_ours, without_copies
from localsgd.store.tree import flattened


@dataclass(frozen=True)
class Part:
    """How to save and load one object.

    Attributes:
        state: returns its state: numbers, strings, None, arrays, lists, tuples and dicts.
        load: restores a state in place; collective if loading the object is.
        resized: makes this rank's state from those of another number of ranks; collective. None:
            this rank gets the state of one of them.
        values, is_mixed: the object if it is a mapping, and whether that has more than arrays.
        is_fixed: whether its arrays are filled, and can never be replaced, as those of an arena.
        owns_arrays: whether its state may have numpy arrays that are the object's own, and that a
            dict shares. Those in the state of an optimizer belong to its model.
        outlasts_load: whether a load leaves an earlier state unchanged, so undoing needs no copy.
        weight_names: returns the keys of the weights in a state; None unless it is a model.
        section: describes it as a model at these keys of a file, without its training.
        convert: makes a mixed dict's values from a saved state; with True, it fills the tensors.
    """

    state: Callable[[], Any]
    load: Callable[[Any], object]
    resized: Callable[[SavedStates], Any] | None = None
    values: Any = None
    is_mixed: bool = False
    is_fixed: bool = False
    owns_arrays: bool = False
    outlasts_load: bool = False
    weight_names: Callable[[Mapping[str, Any]], Collection[str]] | None = None
    section: Callable[[KeyPath], Section] = Section
    convert: Callable[[Any, bool], Any] = lambda state, in_place: state


class Averaged(dict[Any, Any]):
    """The state of a dict whose floats are the mean of another number of ranks."""


def replacing(part: Part) -> Part:
    """The part for ``load(in_place=False)``."""
    if not part.is_mixed:
        return part

    def load(state: Any) -> None:
        replace_all(part.values, part.convert(state, False))

    return replace(part, load=load, values=None, is_mixed=False)


def state_if_any(part: Part) -> Any:
    """Its state; None if it has none until an earlier part is loaded."""
    with suppress(Exception):
        return part.state()
    return None


def parameters_of(name: str, value: Any) -> Part | None:
    """The parameters of a training, an optimizer or a JAX model, which may be saved in part."""
    if not hasattr(value, "state_dict") or not hasattr(value, "param_groups"):
        return None

    def arrays() -> dict[str, Array]:
        optim = inner_of(value)
        if hasattr(optim, "arenas"):
            return {key: array for arena in optim.arenas for key, array in arena.items()}
        groups = [group.get("params") for group in optim.param_groups if isinstance(group, Mapping)]
        listed = [[*each] if isinstance(each, ValuesView) else each for each in groups]
        return {
            ".".join(map(str, path)): array
            for path, array in arrays_in(listed).items()
            if has_mean(array) and array.flags.writeable
        }

    def load(state: Any) -> None:
        wanted = {key: array for key, array in arrays().items() if key in state}
        _arrays(f"parameters of {name}", MappingProxyType(wanted)).load(state)

    return Part(arrays, load, resized_arrays, is_fixed=True, weight_names=list)


def part_of(name: str, value: object) -> Part:
    """Finds out how to save an object."""
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        rule = value.resized_state if isinstance(value, Resizing) else None
        trains = hasattr(value, "param_groups") or hasattr(value, "average_parameters")
        loaders = (getattr(it, "load_state_dict", None) for it in (value, inner_of(value)))
        part = Part(
            partial(without_copies, value.state_dict),
            partial(without_copies, value.load_state_dict),
            rule,
            owns_arrays=not trains,
            outlasts_load=hasattr(value, "param_groups") and all(map(is_ours, loaders)),
        )
        return _as_model(part, value.buffer_rules) if hasattr(value, "buffer_rules") else part
    if isinstance(value, Generator):
        bits: Any = value.bit_generator
        load = partial(setattr, bits, "state")
        return Part(lambda: dict(bits.state), load, partial(_jumped, type(bits)))
    if isinstance(value, RandomState) or value is np.random:
        numbers: Any = value
        return Part(
            lambda: numbers.get_state(legacy=False), numbers.set_state, partial(_jumped, MT19937)
        )
    if hasattr(value, "getstate") and hasattr(value, "setstate"):
        return Part(value.getstate, value.setstate, _other_numbers)
    if isinstance(value, Sequence) and value and all(isinstance(entry, Arena) for entry in value):
        # The arenas of JAX have their current values only when they are asked for them.
        arrays = ChainMap(*reversed(value))
        return replace(_arrays(name, MappingProxyType(arrays)), weight_names=list)
    if isinstance(value, Mapping) and is_flat(value):
        return replace(
            _arrays(name, value), weight_names=list if isinstance(value, Arena) else None
        )
    if isinstance(value, MutableMapping):
        return mixed_part(name, value, lambda: dict(value))
    raise TypeError(
        f"{name} must have state_dict and load_state_dict, or be an arena, a random generator or a "
        f"dict, got {value!r}"
    )


def mixed_part(
    name: str,
    value: MutableMapping[Any, Any],
    state: Callable[[], Any],
    convert: Callable[[Any, bool], Any] = Part.convert,
) -> Part:
    """A dict that has more than arrays; the arguments are as in ``Part``."""
    # Raises now for what cannot be saved, instead of after the first steps.
    flattened({name: state()})
    return Part(
        state,
        lambda saved: InPlaceLoader().load(value, convert(saved, True)),
        lambda saved: _resized_dict(state(), saved),
        values=value,
        is_mixed=True,
        convert=convert,
    )


def _as_model(part: Part, rules: Mapping[str, Rule]) -> Part:
    """An object whose state is a flat dict of parameters, and of the buffers with these rules."""
    return replace(
        part,
        resized=part.resized or partial(resized_model, rules=rules),
        weight_names=lambda state: [key for key in state if key not in rules],
        section=lambda at: Section(at, rules=saved_rules(rules)),
    )


def resized_model(saved: SavedStates, rules: Mapping[str, Rule]) -> Any:
    """A flat state as after a flush, from those of another number of ranks. Collective."""
    own = saved.own
    if saved.same_size:
        return own
    buffers = resized_buffers(saved, rules)
    finite = saved.finite(key for key in own if key not in rules)
    return {
        key: finite.at(key).mean() if is_inexact(value) and key not in rules else buffers[key]
        for key, value in own.items()
    }


def inner_of(value: Any) -> Any:
    """The optimizer of a training; anything else itself."""
    return getattr(value, "optim", value)


def averager_in(value: Any) -> ModelAverager | None:
    """The averager that a part is, or that it has."""
    averager = getattr(value, "averager", value)
    return averager if isinstance(averager, ModelAverager) else None


def is_flat(value: Mapping[Any, Any]) -> bool:
    """Whether it has arrays, and nothing else."""
    return bool(value) and all(map(_is_array, value.values()))


def _is_array(value: object) -> bool:
    return isinstance(value, np.ndarray) and not isinstance(value, np.ma.MaskedArray)


def _jumped(kind: Callable[[], Any], saved: SavedStates) -> Any:
    """The saved state of a numpy generator; new ranks get one that draws other numbers."""
    turns = saved.comm.rank // saved.before.size
    if not turns:
        return saved.own
    bits = kind()
    bits.state = saved.own
    if not hasattr(bits, "jumped"):
        raise ValueError(
            f"to load a generator on more ranks than saved it, it must have jumped(), got {bits!r}"
        )
    return bits.jumped(turns).state


def _other_numbers(saved: SavedStates) -> Any:
    """The saved state of Python's random generator; new ranks get a different one."""
    turns = saved.comm.rank // saved.before.size
    return Random(f"{saved.own} {turns}").getstate() if turns else saved.own


def _arrays(name: str, arrays: Mapping[str, Any]) -> Part:
    def load(state: Any) -> None:
        if not isinstance(state, Mapping) or set(state) != set(arrays):
            names = list(state) if isinstance(state, Mapping) else state
            raise ValueError(f"the saved {name} must have {list(arrays)}, got {names}")
        for key, array in arrays.items():
            found, dtype = np.asarray(state[key]), array.dtype.newbyteorder("=")
            # A program that collects numbers begins with an empty array.
            is_empty = not array.size and isinstance(arrays, MutableMapping)
            # Files have no byte order.
            if not is_empty and (found.shape, found.dtype) != (array.shape, dtype):
                raise ValueError(
                    f"the saved {name} {key!r} must have shape {array.shape} and dtype {dtype}, "
                    f"got {found.shape} and {found.dtype}"
                )
        for key, array in list(arrays.items()):
            if array.size:
                array[...] = state[key]
            elif isinstance(arrays, MutableMapping):
                arrays[key] = state[key]

    is_fixed = not isinstance(arrays, MutableMapping)
    return Part(lambda: dict(arrays), load, resized_arrays, values=arrays, is_fixed=is_fixed)


def _resized_dict(current: Mapping[Any, Any], saved: SavedStates) -> Any:
    """The mean for a nested model, and otherwise the state of one saved rank. Collective."""
    if saved.same_size:
        return saved.own
    shapes = _model_shapes(current)
    # Data that each rank collects have other shapes than at the start.
    fits = bool(shapes) and all(_model_shapes(state) == shapes for _, state in saved.mine())
    outline = sorted(map(repr, _model_shapes(saved.own).items()))
    of_ranks = saved.comm.collect_ranks(outline if fits else None)
    is_model = fits and of_ranks.count(of_ranks[0]) == len(of_ranks)
    return resized_arrays(saved) if is_model else saved.own


def _model_shapes(tree: object) -> dict[tuple[Any, ...], tuple[int, ...]]:
    """The shapes of the arrays in a tree; none if it also has numbers or strings."""
    if has_numbers(tree):
        return {}
    return {path: array.shape for path, array in arrays_in(tree).items()}


def has_numbers(tree: object) -> bool:
    """Whether a tree has numbers or strings, and so is more than a model."""
    return not all(
        isinstance(node, np.ndarray | Mapping | list | tuple | None) for node in nodes(tree)
    )


def resized_arrays(saved: SavedStates) -> Any:
    """A tree of arrays, in which floats are the mean of the saved ranks. Collective."""
    finite = saved.finite()
    arrays = arrays_in(saved.own)
    # The dicts of different ranks may have different orders.
    paths = sorted((path for path in arrays if is_inexact(arrays[path])), key=repr)
    means = {path: finite.at(*path).mean() for path in paths}
    for path, mean in means.items():
        # If all ranks have NaN, none is left out. It may mark values that only one has filled in.
        if (np.isnan(mean) & ~np.isnan(arrays[path])).any():
            means[path] = arrays[path]
    state = _with_arrays(saved.own, means, ())
    is_averaged = any(means[path] is not arrays[path] for path in paths) and not saved.same_size
    return Averaged(state) if is_averaged else state


def with_means(state: Any, saved: SavedStates, paths: Collection[KeyPath]) -> Any:
    """The state, with the mean of the saved ranks at these paths. Collective."""
    means = {path: saved.at(*path).mean() for path in sorted(paths, key=repr)}
    return _with_arrays(state, means, ())


def _with_arrays(tree: Any, arrays: Mapping[KeyPath, Array], path: KeyPath) -> Any:
    if not (entries := children(tree)):
        return arrays.get(path, tree)
    entries = {key: _with_arrays(entry, arrays, (*path, key)) for key, entry in entries.items()}
    return type(tree)(entries if isinstance(tree, Mapping) else entries.values())


def has_unaveraged_floats(part: Part) -> bool:
    """Whether it is a dict with numbers, whose arrays of floats come from one saved rank."""
    has_floats = part.is_mixed and any(map(has_mean, nodes(part.values)))
    return has_floats and not _model_shapes(part.values)


def has_mean(value: object) -> bool:
    """Whether the value is an array of floating-point numbers."""
    return isinstance(value, np.ndarray) and value.dtype in FLOATS
