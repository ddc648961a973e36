"""Lets a package import its larger parts only when a program asks for one of their names."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def find(package: str, name: str, parts: Sequence[str]) -> Any:
    """A module of a package, or a public name from the first of these parts that has it.

    A public name that no part has is that of the parent package.
    """
    names = vars(sys.modules[package])
    if name in parts:
        return import_module(f"{package}.{name}")
    if name in names["__all__"]:
        for part in parts:
            module = import_module(f"{package}.{part}")
            if hasattr(module, name):
                return names.setdefault(name, getattr(module, name))
        return getattr(sys.modules[package.rpartition(".")[0]], name)
    missing = f"module {package!r} has no attribute {name!r}"
    if name.startswith("_") or not name.isidentifier() or not find_spec(f"{package}.{name}"):
        raise AttributeError(missing)
    try:
        return import_module(f"{package}.{name}")
    except ModuleNotFoundError as error:
        # So that ``hasattr`` works without torch, for example.
        raise AttributeError(f"{missing}, since it needs {error.name}") from error
