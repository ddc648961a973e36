"""Makes sure that a checkpoint has the arrays that are trained, and records which these are.

A training saves those of its parameters that no other part has. An averager that the program calls
itself cannot restore its arrays, so they must be in another part.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, ValuesView
from typing import Any
from weakref import ref

import numpy as np

from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.operations.checkpoint.memory import Memory, References, overlapping
from localsgd.operations.checkpoint.rank_files import parameters_key
from localsgd.operations.checkpoint.savable import Part, has_mean
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, checksum, name_entry, nodes

# So many calls of ``after`` look for the averaged arrays; later, only saves do.
_CHECKED_STEPS = 3
# So many values of an array show whether a part has it in another shape or dtype.
_SAMPLED_VALUES = 8
_METHOD = "average_parameters"


class _Calls:
    """Stands for an averager's ``average_parameters``, and keeps the arrays of the last call.

    Attributes:
        users: the number of open ``Checkpoints`` that need it.
    """

    def __init__(self, averager: ModelAverager) -> None:
        self._averager = averager
        self.users = 0
        self.params: object = None
        self._first: dict[KeyPath, int] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _Calls, (self._averager,)

    def __call__(self, params: Any, *args: Any, **kwargs: Any) -> bool:
        if hasattr(params, "__next__"):
            params = list(params)
        self.params = list(params) if isinstance(params, ValuesView) else params
        if self._first is None:
            self._first = {path: checksum(array) for path, array in self.arrays().items()}
        return type(self._averager).average_parameters(self._averager, params, *args, **kwargs)

    def forget(self) -> None:
        self.params = None
        self._first = None

    def arrays(self) -> dict[KeyPath, Array]:
        return {path: array for path, array in arrays_in(self.params).items() if has_mean(array)}

    def has_changed(self, path: KeyPath, array: Array) -> bool:
        """Whether the array has other values than in the first call; a frozen one does not."""
        first = (self._first or {}).get(path)
        return first is not None and first != checksum(array)

    def held_paths(self) -> set[KeyPath]:
        """The arrays of the last call that the program still has."""
        # In a list, the reference of this object counts as one within the tree.
        holder = [self.params]
        self.params = None
        references = References([holder])
        self.params = holder[0]
        is_container_held = references.is_held(self.params)
        return {
            path
            for path, array in self.arrays().items()
            if is_container_held or references.is_held(array)
        }


class TrainedArrays:
    """The arrays that the trainings and averagers among some parts work on."""

    def __init__(self, parts: Mapping[str, Part], given: Mapping[str, Any]) -> None:
        self._parts = parts
        self._given = dict(given)
        wrapped = [value.averager for value in given.values() if _is_training(value)]
        averagers = [
            value
            for value in given.values()
            if isinstance(value, ModelAverager) and not any(value is other for other in wrapped)
        ]
        self._calls: list[tuple[ModelAverager, _Calls]] = []
        for averager in averagers:
            calls = vars(averager).setdefault(_METHOD, _Calls(averager))
            if isinstance(calls, _Calls):
                calls.users += 1
                self._calls.append((averager, calls))
        self.averaged: set[KeyPath] = set()
        self.start(())

    def start(self, averaged: Iterable[KeyPath]) -> None:
        """Takes the current values for the initial ones, as after a load."""
        self.averaged.update(averaged)
        self.steps_to_check = _CHECKED_STEPS if self._calls else 0
        dicts = {name: part.values for name, part in self._parts.items()} if self._calls else {}
        self._initial = {path: checksum(array) for path, array in arrays_in(dicts).items()}
        # The entries that have been the averager's own arrays.
        self._seen: dict[KeyPath, ref[Array]] = {}

    def forget_calls(self) -> None:
        """Releases the arrays of the last step, before a load asks who refers to them."""
        for _, calls in self._calls:
            calls.forget()

    def close(self) -> None:
        while self._calls:
            averager, calls = self._calls.pop()
            calls.users -= 1
            if not calls.users and vars(averager).get(_METHOD) is calls:
                del vars(averager)[_METHOD]

    def check_step(self) -> None:
        """Raises ValueError in the first steps if the parts lack an averaged array."""
        self.steps_to_check -= 1
        dicts = {name: part.values for name, part in self._parts.items()}
        memory = Memory(arrays_in(dicts).values())
        # Asking an object for its state may take time, so that waits for a reason.
        if any(
            not memory.covers(array) and calls.has_changed(path, array)
            for _, calls in self._calls
            for path, array in calls.arrays().items()
        ):
            names = filter(self._may_have_model, self._parts)
            self._require_averaged({name: self._parts[name].state() for name in names})
        else:
            self._note_seen(arrays_in(dicts))

    def completed(self, states: Mapping[str, Any]) -> dict[str, Any]:
        """The states to save: of the parameters of trainings, only those that no part has.

        Raises:
            ValueError: if they lack an array of an averager.
        """
        result = {name: state for name, state in states.items() if name in self._given}
        trained = self.last_averaged()
        saved = list(arrays_in(result).values())
        # A model takes its parameters before the training that wraps it.
        for name in sorted(self._given, key=lambda name: _is_training(self._given[name])):
            parameters = states.get(parameters_key(name), {})
            memory = Memory(saved if parameters else ())
            missing = {
                key: value
                for key, value in parameters.items()
                if not all(map(memory.covers, arrays_in(value).values()))
            }
            trained += arrays_in(parameters).values()
            if missing:
                result[parameters_key(name)] = missing
                saved += arrays_in(missing).values()
        self._note_averaged(result, trained)
        del trained, saved
        self._require_averaged(result)
        return result

    def last_averaged(self) -> list[Array]:
        """The arrays of the last call of each averager that the program calls itself."""
        return [array for _, calls in self._calls for array in calls.arrays().values()]

    def program_arrays(self, states: Mapping[str, Any]) -> dict[KeyPath, Array]:
        """The arrays in those states that may have the model."""
        return arrays_in({name: states[name] for name in states if self._may_have_model(name)})

    def _may_have_model(self, name: str) -> bool:
        part = self._parts[name]
        return part.values is not None or name not in self._given or self._is_foreign(name)

    def _is_foreign(self, name: str) -> bool:
        """Whether the part is an object of the program, which may save the model in any form."""
        value = self._given.get(name)
        kind = type(getattr(value, "optim", value))
        return hasattr(value, "state_dict") and not kind.__module__.startswith("localsgd.")

    def _note_averaged(self, states: Mapping[str, Any], trained: Sequence[Array]) -> None:
        """Adds the entries that share the memory of a trained array, or are a copy of one."""
        entries = {
            path: array
            for path, array in self.program_arrays(states).items()
            if has_mean(array) and path[0] in self._given and not self._parts[path[0]].is_fixed
        }
        if not entries or not trained:
            return
        arrays: dict[KeyPath | int, Array] = dict(enumerate(trained))
        arrays.update(entries.items())
        matched: set[KeyPath | int] = set()
        for group in overlapping(arrays):
            paths = [key for key in group if isinstance(key, tuple)]
            if 0 < len(paths) < len(group):
                self.averaged.update(paths)
                matched.update(group)
        unmatched = [array for index, array in enumerate(trained) if index not in matched]
        shapes = {array.shape for array in unmatched}
        candidates = [
            path for path in entries.keys() - self.averaged if entries[path].shape in shapes
        ]
        copies = set(map(checksum, unmatched)) if candidates else set()
        self.averaged.update(path for path in candidates if checksum(entries[path]) in copies)

    def _note_seen(self, entries: Mapping[KeyPath, Array]) -> None:
        averaged = set(map(id, self.last_averaged()))
        self._seen |= {path: ref(array) for path, array in entries.items() if id(array) in averaged}

    def _require_averaged(self, states: Mapping[str, Any]) -> None:
        for _, calls in self._calls:
            entries = self.program_arrays(states)
            self._note_seen(entries)
            if missing := _missing(calls, entries):
                self._require_other_form(calls, missing, states)

    def _require_other_form(
        self, calls: _Calls, missing: Sequence[KeyPath], states: Mapping[str, Any]
    ) -> None:
        """Raises ValueError unless the parts may have these arrays, converted or changed since."""
        held = calls.held_paths()
        arrays = calls.arrays()
        averaged = Memory(arrays.values())
        entries = self.program_arrays(states)
        others = {path: array for path, array in entries.items() if not averaged.covers(array)}
        stale = {path: array for path, array in others.items() if self._is_stale(path, array)}
        changed = [array for path, array in others.items() if path not in stale]
        changed += [
            np.array([node for node in nodes(states[name]) if isinstance(node, float)])
            for name in states
            if self._may_have_model(name)
        ]
        shapes = {arrays[path].shape for path in missing}
        # One vector of the whole model also has the frozen layers.
        pieces = [*changed, *(array for array in stale.values() if array.shape not in shapes)]
        lost = _not_among({path: arrays[path] for path in missing}, pieces)
        if not lost:
            return
        needed = sum(arrays[path].size for path in lost)
        has_room = any(map(np.size, changed)) and sum(map(np.size, pieces)) >= needed
        stale_by_shape = {array.shape: path for path, array in reversed(stale.items())}
        for path in lost:
            entry = stale_by_shape.get(arrays[path].shape)
            if entry is not None and (path in held or not has_room):
                raise ValueError(
                    f"the parts must have the arrays that the averager gets, but "
                    f"{name_entry(entry)} is still an earlier array, so a resumed job would lose "
                    "its training: update the array in place, as in w -= …, or put each new array "
                    "into the dict"
                )
        if not has_room and not any(map(self._is_foreign, self._given)):
            name = "params" + "".join(f"[{key!r}]" for key in lost[0])
            raise ValueError(
                f"the parts must have the arrays that the averager gets, but none has {name} of "
                f"shape {arrays[lost[0]].shape}, so a resumed job would lose its training: add a "
                "part with the arrays, as in {'params': {'w': w}}"
            )

    def _is_stale(self, path: KeyPath, array: Array) -> bool:
        """Whether an entry has its initial values, or an array that the averager no longer gets."""
        was_averaged = path in self._seen and self._seen[path]() is array
        return was_averaged or (path in self._initial and self._initial[path] == checksum(array))


def _is_training(value: Any) -> bool:
    return hasattr(value, "optim") and hasattr(value, "averager")


def _missing(calls: _Calls, entries: Mapping[KeyPath, Array]) -> list[KeyPath]:
    """The averager's arrays that are trained, and of which no entry has the memory or a copy."""
    memory = Memory(entries.values())
    arrays = {
        path: array
        for path, array in calls.arrays().items()
        if not memory.covers(array) and calls.has_changed(path, array)
    }
    shapes = {array.shape for array in arrays.values()}
    copies = {checksum(array) for array in entries.values() if array.shape in shapes}
    return [path for path, array in arrays.items() if checksum(array) not in copies]


def _not_among(arrays: Mapping[KeyPath, Array], saved: Sequence[Array]) -> list[KeyPath]:
    """The arrays whose values are not among the saved ones, in whatever order and dtype."""
    samples = {
        path: array.flat[:: -(-array.size // _SAMPLED_VALUES)].astype(np.float64)
        for path, array in arrays.items()
    }
    wanted = np.concatenate(list(samples.values()))
    is_found = np.zeros(wanted.size, bool)
    for dtype in {array.dtype for array in saved if has_mean(array)}:
        values = [array.reshape(-1) for array in saved if array.dtype == dtype]
        with np.errstate(over="ignore"):
            rounded = wanted.astype(dtype).astype(np.float64)
        is_found |= np.isin(rounded, np.concatenate(values).astype(np.float64))
    ends = np.cumsum([sample.size for sample in samples.values()])
    found = np.split(is_found, ends[:-1])
    return [path for path, flags in zip(samples, found, strict=True) if not flags.all()]
