"""Which objects can be saved, and how their state is read and restored."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from random import Random
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.random import MT19937, Generator, RandomState

from localsgd.arrays import Arena
from localsgd.checkpoint.in_place import InPlaceLoader, replace_changed
from localsgd.comm.dtypes import FLOATS
from localsgd.resizing import Resizing, SavedStates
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
    """

    state: Callable[[], Any]
    load: Callable[[Any], object]
    resized: Callable[[SavedStates], Any] | None = None
    values: Any = None
    is_mixed: bool = False


def loading_steps(
    parts: Mapping[str, Part], states: Mapping[str, Any]
) -> Iterator[tuple[str, Callable[[], object], Any]]:
    """For each saved part: its name, a function to call now to load it, and its previous state.

    With these functions, no mixed dict overwrites an array or list of another part.
    """
    dicts = {name: part.values for name, part in parts.items() if part.is_mixed and name in states}
    loader = InPlaceLoader()
    previous = {}
    for name, part in parts.items():
        state = part.values
        if name in states:
            # It may have no state until earlier parts are loaded, and is then asked again.
            with suppress(Exception):
                state = part.state()
                previous[name] = deepcopy(state)
        if dicts and name not in dicts:
            loader.protect(state, among=dicts)
    for name in filter(states.__contains__, parts):
        if name not in previous:
            previous[name] = deepcopy(parts[name].state())
        load = parts[name].load
        if name in dicts:
            # A part whose state is a copy shows which arrays it owns only by loading them.
            loader.protect_changed(dicts[name], previous[name])
            load = partial(loader.load, dicts[name])
        yield name, partial(load, states[name]), previous[name]
    for name, values in dicts.items():
        replace_changed(values, states[name])


def part_of(name: str, value: object) -> Part:
    """Finds out how to save an object."""
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        rule = value.resized_state if isinstance(value, Resizing) else None
        return Part(value.state_dict, value.load_state_dict, rule)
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
        arrays = {key: array for arena in value for key, array in arena.items()}
        return _arrays(name, MappingProxyType(arrays))
    if isinstance(value, Mapping) and value and all(_is_array(v) for v in value.values()):
        return _arrays(name, value)
    if isinstance(value, MutableMapping):
        # Raises now for what cannot be saved, instead of after the first steps.
        flattened({name: dict(value)})
        return Part(
            lambda: dict(value),
            lambda state: InPlaceLoader().load(value, state),
            values=value,
            is_mixed=True,
        )
    raise TypeError(
        f"{name} must have state_dict and load_state_dict, or be an arena, a random generator or a "
        f"dict, got {value!r}"
    )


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

    def resized(saved: SavedStates) -> Any:
        own, finite = saved.own, saved.finite()
        return {key: finite.at(key).mean() if has_mean(own[key]) else own[key] for key in own}

    return Part(lambda: dict(arrays), load, resized, values=arrays)


def has_mean(value: object) -> bool:
    """Whether the value is an array of floating-point numbers."""
    return isinstance(value, np.ndarray) and value.dtype in FLOATS
