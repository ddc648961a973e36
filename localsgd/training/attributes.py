"""Attributes of a training whose values are in its ``Synchronizer`` or its inner optimizer."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from inspect import getattr_static, isfunction
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from localsgd.checks.introspection import is_accessed_by_own_method

T = TypeVar("T")
# By these, the library tells an inner optimizer from a training.
_OF_ANY_OPTIMIZER = ("arenas", "frozen")
# Where a training keeps the values that the program has assigned to its optimizer through it.
_ASSIGNED = "_assigned_attributes"


class Shared(Generic[T]):
    """The synchronizer's attribute of the same name."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, training: Any, owner: type | None = None) -> T:
        found: Any = self if training is None else getattr(training._sync, self._name)
        return found  # type: ignore[no-any-return]

    def __set__(self, training: Any, value: T) -> None:
        training._sync.set_part(self._name, value)


class counter(Generic[T]):  # noqa: N801
    """Like ``property``, but a subclass can still have its own attribute of this name."""

    def __init__(self, read: Callable[[Any], T]) -> None:
        self._read, self.__doc__ = read, read.__doc__

    def __get__(self, training: Any, owner: type | None = None) -> T:
        return self if training is None else self._read(training)  # type: ignore[return-value]


class cached_without_lock(cached_property[T]):  # noqa: N801
    """For a value whose computation may be collective.

    Up to Python 3.11, ``cached_property`` has one lock for all objects, so a worker that is a
    thread would keep the others from entering the collective.
    """

    if not TYPE_CHECKING:

        def __get__(self, instance: object, owner: type | None = None) -> Any:
            if instance is None:
                return self
            return vars(instance).setdefault(self.attrname, self.func(instance))


def is_forwarded(training: object, name: str) -> bool:
    """Whether an attribute is one that only the optimizer of the program has."""
    own = vars(training)
    if "_sync" not in own or name in own or name.startswith("__") or hasattr(type(training), name):
        return False
    sync = own["_sync"]
    if not sync.forwards_attributes or name in _OF_ANY_OPTIMIZER or not hasattr(sync.optim, name):
        return False
    # A subclass may keep its own counter or rate under the same name.
    is_ours = type(training).__module__.startswith("localsgd.")
    return is_ours or not is_accessed_by_own_method(training)


def set_forwarded(training: Any, name: str, value: object) -> bool:
    """Sets an attribute of the program's optimizer, unless it is a method or read-only there."""
    # A function that replaces a method may call the optimizer's.
    if not is_forwarded(training, name) or isfunction(getattr(type(training.optim), name, None)):
        return False
    try:
        setattr(training.optim, name, value)
    except AttributeError:
        return False
    if not type(training).__module__.startswith("localsgd."):
        vars(training)[_ASSIGNED] = {**assigned_to(training), name: value}
    return True


def assigned_to(training: object) -> dict[str, object]:
    """The forwarded assignments, whose values the methods of a subclass read as their own."""
    assigned: dict[str, object] = vars(training).get(_ASSIGNED, {})
    return assigned


def stored_comm(owner: Any, default: object = None) -> object:
    """Its ``comm``, except the one that a user's averager would first create collectively."""
    if _declares_comm(type(owner)) and isinstance(getattr_static(owner, "comm", None), counter):
        try:
            # It may forward to another averager.
            return owner.__getattr__("comm")
        except AttributeError:
            return default
    return getattr(owner, "comm", default)


def _declares_comm(kind: type) -> bool:
    return any("comm" in vars(base) for base in kind.__mro__)
