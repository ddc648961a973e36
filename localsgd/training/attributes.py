"""Attributes of a training whose values are in its ``Synchronizer``."""

from __future__ import annotations

from collections.abc import Callable
from inspect import getattr_static
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Shared(Generic[T]):
    """The synchronizer's attribute of the same name."""

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, training: Any, owner: type | None = None) -> T:
        found: Any = self if training is None else getattr(training._sync, self._name)
        return found  # type: ignore[no-any-return]

    def __set__(self, training: Any, value: T) -> None:
        setattr(training._sync, self._name, value)


class counter(Generic[T]):  # noqa: N801
    """Like ``property``, but a subclass can still have its own attribute of this name."""

    def __init__(self, read: Callable[[Any], T]) -> None:
        self._read, self.__doc__ = read, read.__doc__

    def __get__(self, training: Any, owner: type | None = None) -> T:
        return self if training is None else self._read(training)  # type: ignore[return-value]


def stored_comm(owner: Any, default: object = None) -> object:
    """Its ``comm``, except the one that a user's averager would first create collectively."""
    if isinstance(getattr_static(owner, "comm", None), counter):
        try:
            # It may forward to another averager.
            return owner.__getattr__("comm")
        except AttributeError:
            return default
    return getattr(owner, "comm", default)
