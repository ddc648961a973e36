"""Lets a package import its larger parts only when a program asks for one of their names."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any


def find(package: str, name: str, parts: Sequence[str]) -> Any:
    """Imports these parts of a package until one has the name; otherwise its parent has it."""
    names = vars(sys.modules[package])
    if name in parts:
        return import_module(f"{package}.{name}")
    if name in names["__all__"]:
        for part in parts:
            module = import_module(f"{package}.{part}")
            if hasattr(module, name):
                return names.setdefault(name, getattr(module, name))
        return getattr(sys.modules[package.rpartition(".")[0]], name)
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
