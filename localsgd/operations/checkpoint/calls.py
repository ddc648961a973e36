"""Keeps the plain arrays of an averager's last call, which the averager itself does not."""

from __future__ import annotations

from collections.abc import ValuesView
from itertools import count
from typing import Any
from weakref import ref

from localsgd.arrays.arena import are_arenas
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.plain_arrays import LazyArrays
from localsgd.operations.checkpoint.memory import References
from localsgd.operations.checkpoint.savable import has_mean
from localsgd.operations.checkpoint.trees import KeyPath, arrays_in, checksum

_METHOD = "average_parameters"
_NUMBERS = count(1)


class Calls:
    """Stands for an averager's ``average_parameters``.

    With plain arrays it stays for good, since a program may make a ``Checkpoints`` for each save.

    Attributes:
        users: the number of open ``Checkpoints`` that have the averager among their parts.
        number: higher for a later call of any averager; 0 before the first.
    """

    def __init__(self, averager: ModelAverager) -> None:
        self._averager = ref(averager)
        self.users = 0
        self.number = 0
        self._params: object = None
        self._first: dict[KeyPath, int] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return Calls, (self._averager(),)

    def __call__(self, params: Any, *args: Any, **kwargs: Any) -> bool:
        averager: Any = self._averager()
        if hasattr(params, "__next__"):
            params = list(params)
        self._params = list(params) if isinstance(params, ValuesView) else params
        self.number = next(_NUMBERS)
        if self._first is None:
            arrays = self.arrays() if self.users else {}
            self._first = {path: checksum(array) for path, array in arrays.items()}
            self.remove_if_unused()
        had_round: bool = type(averager).average_parameters(averager, params, *args, **kwargs)
        return had_round

    @property
    def params(self) -> object:
        return self._params() if isinstance(self._params, LazyArrays) else self._params

    @property
    def has_plain_arrays(self) -> bool:
        return not are_arenas(self._params) and bool(self.arrays())

    def add_user(self) -> None:
        self.users += 1
        self._first = None

    def remove_if_unused(self) -> None:
        """Gives the averager its own method back if it gets arenas or tensors."""
        averager = self._averager()
        is_unused = not self.users and self._params is not None and not self.has_plain_arrays
        if is_unused and averager is not None and calls_of(averager) is self:
            del vars(averager)[_METHOD]

    def forget(self) -> None:
        self._params = None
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
        holder = [self._params]
        self._params = None
        references = References([holder])
        self._params = holder[0]
        is_container_held = references.is_held(self._params)
        return {
            path
            for path, array in self.arrays().items()
            if is_container_held or references.is_held(array)
        }


def calls_of(averager: ModelAverager) -> Calls | None:
    calls = vars(averager).get(_METHOD)
    return calls if isinstance(calls, Calls) else None


def watch_calls(averager: ModelAverager) -> Calls | None:
    """None if the program has replaced the method itself."""
    vars(averager).setdefault(_METHOD, Calls(averager))
    return calls_of(averager)


def last_params(averager: ModelAverager) -> object:
    """The plain arrays of its last call; None if it had none, or that is unknown."""
    calls = calls_of(averager)
    return calls.params if calls is not None and calls.has_plain_arrays else None
