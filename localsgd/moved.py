"""Lets stored pickles load, which name each class by the module that had it at the time."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

# Modules that no longer exist, and the modules that have their pickled classes now.
_MOVED = {
    "localsgd.torch.averagers.hierarchical": "localsgd.torch",
    "localsgd.torch.hook": "localsgd.torch",
    "localsgd.torch.optimizer": "localsgd.torch",
}


class MovedModules:
    """An entry for ``sys.meta_path`` that imports a moved module's successor in its place."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in _MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_MOVED[module.__name__])
