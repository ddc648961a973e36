"""Saves the numbers of an averager or outer optimizer that a program may change."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from numbers import Real
from typing import Any

import numpy as np

from localsgd.store import Owner


class Hyperparameters:
    """Numbers that a program may change during training, such as an outer learning rate.

    A checkpoint has the current value of each number, and the value that the program first passed.
    When it is loaded, the current value is restored, unless the program now passes another first
    value.
    """

    def __init__(self, owner: object, names: Sequence[str] = ()) -> None:
        """Remembers the current numbers as those that the program has passed.

        Args:
            owner: the object with the numbers, as attributes or in a dict ``hyperparameters``.
            names: the numbers to use; by default all but private ones.
        """
        self._owner, self._names = Owner(owner), names
        self._given = self._now()

    @property
    def _values(self) -> dict[str, Any]:
        found = getattr(self._owner(), "hyperparameters", None)
        return found if isinstance(found, dict) else vars(self._owner())

    def _now(self) -> dict[str, Any]:
        values = self._values
        names = self._names or [name for name in values if not name.startswith("_")]
        found = {name: values[name] for name in names}
        return {
            name: value.item() if isinstance(value, np.generic) else value
            for name, value in found.items()
            if all(isinstance(n, Real) for n in (value if isinstance(value, tuple) else [value]))
        }

    @contextmanager
    def as_given(self) -> Iterator[None]:
        """Sets the numbers to those that the program has passed, within a ``with`` block."""
        now = self._now()
        self._values.update(self._given)
        try:
            yield
        finally:
            self._values.update(now)

    @property
    def pairs(self) -> dict[str, Any]:
        """The first and the current value of every number.

        When you set it, numbers with the same first value get the saved current value.
        """
        return {name: [self._given.get(name), value] for name, value in self._now().items()}

    @pairs.setter
    def pairs(self, saved: Mapping[str, Any]) -> None:
        for name, pair in saved.items():
            # JSON has no tuples.
            given, value = (tuple(entry) if isinstance(entry, list) else entry for entry in pair)
            if name in self._given and self._given[name] == given:
                self._values[name] = value
