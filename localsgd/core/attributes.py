"""Attributes of a wrapper that its inner optimizer has."""

from __future__ import annotations

from inspect import isfunction
from typing import Any

# By these, the library tells an inner optimizer from a training.
_OF_ANY_OPTIMIZER = ("arenas", "frozen")


def is_forwarded(training: Any, name: str) -> bool:
    """Whether an attribute is one that only the optimizer of the program has."""
    own = vars(training)
    if "optim" not in own or name in own or name.startswith("__") or hasattr(type(training), name):
        return False
    optim = own["optim"]
    if not training._forwards_attributes or type(optim).__module__.startswith("localsgd."):
        return False
    return name not in _OF_ANY_OPTIMIZER and hasattr(optim, name)


def set_forwarded(training: Any, name: str, value: object) -> bool:
    """Sets an attribute of the program's optimizer, unless it is a method or read-only there."""
    # A function that replaces a method may call the optimizer's.
    if not is_forwarded(training, name) or isfunction(getattr(type(training.optim), name, None)):
        return False
    try:
        setattr(training.optim, name, value)
    except AttributeError:
        return False
    return True
