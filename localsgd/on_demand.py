"""Lets a package import its larger parts only when a program asks for one of their names."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def find(package: str, name: str, modules: Mapping[str, str]) -> Any:
    """An attribute of a package: a name from its module in ``modules``, or else a submodule."""
    if name in modules:
        value = getattr(import_module(modules[name]), name)
        setattr(sys.modules[package], name, value)
        return value
    missing = f"module {package!r} has no attribute {name!r}"
    if name.startswith("_") or not name.isidentifier() or not find_spec(f"{package}.{name}"):
        raise AttributeError(missing)
    try:
        return import_module(f"{package}.{name}")
    except ModuleNotFoundError as error:
        # So that ``hasattr`` works without torch, for example.
        raise AttributeError(f"{missing}, since it needs {error.name}") from error
