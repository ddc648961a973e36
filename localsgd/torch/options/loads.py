"""Tells trainings when the program reads or loads the state dict of their model."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Protocol
from weakref import WeakSet

import torch
from torch import Tensor
from torch.nn import Module

from localsgd.comm.support.patches import Feature, Function

_MODULE = "torch.nn.modules.module:Module"

# Hooks on the model would stay on its copies and pickles, and the model may be unknown.
LOADS = Feature(
    "noticing loaded weights",
    lost="after a load_state_dict() of the model, all ranks must call restart()",
)


class Watcher(Protocol):
    def watches(self, params: Collection[Tensor]) -> bool:
        """Whether it cares about a module with these parameters."""

    def before_read(self) -> None: ...

    def after_load(self, params: Collection[Tensor]) -> None: ...


_WATCHERS: WeakSet[Watcher] = WeakSet()


def watch_loads(watcher: Watcher) -> None:
    """Calls a watcher for the modules that it watches, as long as it exists."""
    LOADS.use()
    _WATCHERS.add(watcher)


@LOADS.patch(_MODULE, "state_dict")
def _state_dict(original: Function, module: Module, *arguments: Any, **named: Any) -> Any:
    # The program may overwrite the weights for a while, and then load this backup. Only a
    # submodule is called with a prefix.
    if not named.get("prefix"):
        for watcher in _watchers_of(module):
            watcher.before_read()
    return original(module, *arguments, **named)


@LOADS.patch(_MODULE, "load_state_dict")
def _load_state_dict(original: Function, module: Module, *arguments: Any, **named: Any) -> Any:
    watchers = _watchers_of(module)
    for watcher in watchers:
        watcher.before_read()
    result = original(module, *arguments, **named)
    for watcher in watchers:
        watcher.after_load([*module.parameters()])
    return result


def _watchers_of(module: Module) -> list[Watcher]:
    if torch.compiler.is_compiling() or not _WATCHERS:
        return []
    params = [*module.parameters()]
    # Workers that are threads may create their trainings meanwhile.
    watchers = filter(None, (entry() for entry in _WATCHERS.data.copy()))  # type: ignore[attr-defined]
    return [watcher for watcher in watchers if watcher.watches(params)]
