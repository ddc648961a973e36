"""Lets stored pickles load, which name each class by the module that had it at the time."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

# Modules that no longer exist, and the modules that have their pickled classes now.
_MOVED = {
    "localsgd.auto.rule": "localsgd.tuning.forecast",
    "localsgd.auto.setting": "localsgd.tuning.setting",
    "localsgd.checkpoint.folder": "localsgd.operations.checkpoint.folder",
    "localsgd.decoupled.settings": "localsgd.averagers.decoupled.settings",
    "localsgd.engine.guard": "localsgd.core.guard",
    "localsgd.engine.participation": "localsgd.core.options.participation",
    "localsgd.schedules.deciding": "localsgd.core.options.adaptive_schedules",
    "localsgd.schedules.fixed": "localsgd.core.schedules",
    "localsgd.torch.averagers": "localsgd.torch",
    "localsgd.torch.averagers.hierarchical": "localsgd.torch",
    "localsgd.torch.averagers.periodic": "localsgd.torch",
    "localsgd.torch.gradients.hook": "localsgd.torch",
    "localsgd.torch.training.state": "localsgd.torch.options.optimizer_state",
    "localsgd.torch.training.wrapper": "localsgd.torch",
    "localsgd.training.state": "localsgd.core.options.optimizer_state",
}
_PACKAGES = {name.rpartition(".")[0] for name in _MOVED}


class MovedModules:
    """The last entry of ``sys.meta_path``, which imports a moved module's successor in its place.

    Its former package is empty.
    """

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name not in _MOVED and name not in _PACKAGES:
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in _MOVED:
            sys.modules[module.__name__] = import_module(_MOVED[module.__name__])
