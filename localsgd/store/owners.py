"""References from a part to the object that has it, which do not keep that object alive.

With an ordinary reference, a finished training would hold its memory until Python looks for cycles,
which in a sweep can be many trainings later.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from types import MethodType
from typing import Any
from weakref import ref


class Owner[T]:
    """A weak reference; in a deep copy of the owner, it refers to that copy."""

    def __init__(self, owner: T) -> None:
        self._ref = ref(owner)

    def __call__(self) -> T:
        owner = self._ref()
        assert owner is not None
        return owner

    def __deepcopy__(self, memo: dict[int, Any]) -> Owner[T]:
        return Owner(deepcopy(self(), memo))


class _WeakMethod:
    def __init__(self, method: MethodType) -> None:
        self._owner, self._function = Owner(method.__self__), method.__func__

    def __call__(self, *args: Any) -> Any:
        return self._function(self._owner(), *args)


def weakly[T](function: Callable[..., T]) -> Callable[..., T]:
    """The function; if it is a method, without keeping its object alive."""
    return _WeakMethod(function) if isinstance(function, MethodType) else function
