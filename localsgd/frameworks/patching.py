"""Changes objects that a framework has made."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


def extend(given: Any, hooks: type) -> None:
    """Puts a class in front of an object's own, as if its class had been derived from both."""
    kind = type(given)
    # Frameworks show the name of the class, for example in model cards.
    given.__class__ = type(kind.__name__, (hooks, kind), {"__module__": kind.__module__})


@contextmanager
def patched(given: Any, **values: Any) -> Iterator[None]:
    """Gives an object other attributes for the duration of a block."""
    before = {name: getattr(given, name) for name in values}
    own = {*vars(given)}
    for name, value in values.items():
        setattr(given, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(given, name, value)
            if name not in own:
                vars(given).pop(name, None)
