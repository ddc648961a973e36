"""Makes sure that a checkpoint has the arrays that are trained, and records which these are.

A training saves those of its parameters that no other part has. An averager that the program calls
itself cannot restore its arrays, so they must be in another part.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any
from weakref import ref

import numpy as np

from localsgd.arrays import Arena
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.listeners import OF_THREAD
from localsgd.operations.checkpoint.calls import Calls, calls_of, watch_calls
from localsgd.operations.checkpoint.last_step import Reader, arena_readers, entry_readers
from localsgd.operations.checkpoint.memory import Memory, overlapping
from localsgd.operations.checkpoint.rank_files import parameters_key
from localsgd.operations.checkpoint.recording import Parameters
from localsgd.operations.checkpoint.savable import Part, averager_in, has_mean
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, checksum, name_entry, nodes

# So many calls of ``after`` look for the averaged arrays; later, only saves do.
_CHECKED_STEPS = 3
# So many values of an array show whether a part has it in another shape or dtype.
_SAMPLED_VALUES = 8


class TrainedArrays:
    """The arrays that this rank's trainings and averagers work on.

    Attributes:
        averaged: the entries of dicts and objects that are such arrays, or copies of them.
    """

    def __init__(
        self, parts: Mapping[str, Part], given: Mapping[str, Any], parameters: Parameters
    ) -> None:
        self._parts = parts
        self._given = dict(given)
        self._parameters = parameters
        self._wrapped = [value.averager for value in given.values() if _is_training(value)]
        # Those of the averagers among the parts that the program calls itself.
        self._calls: list[Calls] = []
        for averager in self._unwrapped(map(averager_in, given.values())):
            if (calls := watch_calls(averager)) is not None:
                calls.add_user()
                self._calls.append(calls)
        self.averaged: set[KeyPath] = set()
        self.watch_others()
        self.start(())

    def _unwrapped(self, averagers: Iterable[ModelAverager | None]) -> list[ModelAverager]:
        return [
            averager
            for averager in averagers
            if averager is not None and not any(averager is other for other in self._wrapped)
        ]

    def others(self) -> list[ModelAverager]:
        """This rank's averagers that are not among the parts, the one that was last used last."""
        given = {id(averager_in(value)) for value in self._given.values()}
        others = [it for key, it in OF_THREAD.averagers.items() if key not in given]
        members = [averager for averager in others if averager.comm is not NON_MEMBER]
        return sorted(members, key=lambda it: calls.number if (calls := calls_of(it)) else 0)

    def watch_others(self) -> None:
        """Follows the other averagers from now on, if they may get the plain arrays of a part."""
        names = filter(self._may_have_model, self._given)
        if any(not self._parts[name].is_fixed for name in names):
            for averager in self.others():
                if averager.adapter is averager.rule and not self._parameters.arenas(averager):
                    watch_calls(averager)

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
        for calls in [*self._calls, *filter(None, map(calls_of, self.others()))]:
            calls.forget()

    def close(self) -> None:
        while self._calls:
            calls = self._calls.pop()
            calls.users -= 1
            calls.remove_if_unused()

    def check_step(self) -> None:
        """Raises ValueError in the first steps if the parts lack an averaged array."""
        self.steps_to_check -= 1
        dicts = {name: part.values for name, part in self._parts.items()}
        memory = Memory(arrays_in(dicts).values())
        # Asking an object for its state may take time, so that waits for a reason.
        if any(
            not memory.covers(array) and calls.has_changed(path, array)
            for calls in self._calls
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
        trained = self.last_averaged(self.others())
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

    def last_averaged(self, others: Iterable[ModelAverager] = ()) -> list[Array]:
        """The arrays of the last calls of these averagers, and of bare ones among the parts."""
        watched = [*self._calls, *filter(None, map(calls_of, others))]
        return [array for calls in watched for array in calls.arrays().values()]

    def readers(self) -> list[Reader]:
        """Those of the trained arrays; if none is known, of the floats in the dicts."""
        arenas = {id(it): it for value in self._given.values() for it in _arenas_in(value)}
        readers = [reader for arena in arenas.values() for reader in arena_readers(arena)]
        for name, value in self._given.items():
            part = self._parts.get(parameters_key(name))
            if part is not None and part.is_fixed and not _arenas_in(value):
                readers += entry_readers(part.state, arrays_in(part.state()))
        dicts = {name: part.values for name, part in self._parts.items() if not part.is_fixed}
        entries = {path: array for path, array in arrays_in(dicts).items() if has_mean(array)}
        others = self.others()[-1:]
        averaged = Memory(self.last_averaged(others))
        if trained := [path for path, array in entries.items() if averaged.covers(array)]:
            return readers + entry_readers(lambda: dicts, trained)
        if readers or any(part.weight_names for part in self._parts.values()):
            return readers
        find_averaged = partial(self.last_averaged, others)
        readers = entry_readers(find_averaged, arrays_in(find_averaged()))
        return readers + entry_readers(lambda: dicts, entries)

    @property
    def has_foreign_parts(self) -> bool:
        return any(map(self._is_foreign, self._given))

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
        if not entries:
            return
        averagers = [*self._unwrapped(map(averager_in, self._given.values())), *self.others()]
        trained = [*trained, *chain.from_iterable(map(self._parameters.unsaved, averagers))]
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
        for calls in self._calls:
            entries = self.program_arrays(states)
            self._note_seen(entries)
            if missing := _missing(calls, entries):
                self._require_other_form(calls, missing, states)

    def _require_other_form(
        self, calls: Calls, missing: Sequence[KeyPath], states: Mapping[str, Any]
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
        if not has_room and not self.has_foreign_parts:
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


def _arenas_in(value: Any) -> list[Arena]:
    """The arenas that a part is, or that it trains."""
    found = getattr(getattr(value, "optim", value), "arenas", value)
    return [it for it in (found if isinstance(found, Sequence) else [found]) if type(it) is Arena]


def _is_training(value: Any) -> bool:
    return hasattr(value, "optim") and hasattr(value, "averager")


def _missing(calls: Calls, entries: Mapping[KeyPath, Array]) -> list[KeyPath]:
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
