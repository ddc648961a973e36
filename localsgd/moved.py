"""Lets pickles of earlier releases load, which name classes by the modules that had them then."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from types import ModuleType
from typing import Any

from localsgd import averagers, lr, schedules

# Modules that no longer exist: the module that has their names today, and these names.
_MOVED = {
    "averagers.auto": ("auto", "AutoAverager"),
    "averagers.chooser": ("auto.chooser", "Chooser"),
    "averagers.stopwatch": ("auto.stopwatch", "Stopwatch"),
    "buffers": ("arrays", "Variance"),
    "checkpoint.writer": ("checkpoint", "CheckpointError"),
    "comm.base": ("comm", "Traffic"),
    "decoupled.quorum": ("decoupled", "Quorum"),
    "outer.bmuf": ("outer", "BMUF"),
    "outer.sgd": ("outer", "SGD"),
    "schedules.adacomm": ("schedules", "AdaComm"),
    "schedules.in_turn": ("schedules", "Streaming"),
    "schedules.quadratic": ("schedules.fixed", "_Quadratic"),
    "schedules.timed": ("schedules", "Timed"),
    "simulate.faults": ("simulate", "Faults Stragglers"),
    "simulate.links": ("simulate", "Link"),
    "simulate.mishaps": ("simulate", "Faults Stragglers"),
    "torch.averagers.hierarchical": ("torch", "HierarchicalModelAverager"),
    "torch.hook": ("torch", "PostLocalSGDState post_localSGD_hook"),
    "torch.optimizer": ("torch", "PostLocalSGDOptimizer"),
}
# Modules of ``localsgd.averagers`` that have moved to ``localsgd.engine`` as a whole.
_IN_ENGINE = (
    "averager compressed_rounds counting engine fragment guard hooks hyperparameters kept_arrays "
    "mean merges outer_steps participation rounds state stream streams supports trained"
)


def _forward(module: ModuleType, new: str, names: str) -> ModuleType:
    """Gives a module names of another one, which is imported only when one of them is used."""

    def find(name: str) -> Any:
        if name not in names.split():
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return getattr(import_module(new), name)

    vars(module)["__getattr__"] = find
    return module


def _made_by(function: Callable[..., object]) -> type:
    """A former class whose attributes are the arguments of a function; it becomes the result."""

    class Former:
        def __setstate__(self, state: Mapping[str, Any]) -> None:
            made = function(**state)
            vars(self).update(vars(made))
            self.__class__ = type(made)  # type: ignore[assignment]

    return Former


def add_former_names() -> None:
    """Makes the names in old pickles known; call it once, when the package is imported."""
    for old, (new, names) in _MOVED.items():
        sys.modules[f"localsgd.{old}"] = _forward(
            ModuleType(f"localsgd.{old}"), f"localsgd.{new}", names
        )
    for name in _IN_ENGINE.split():
        sys.modules[f"localsgd.averagers.{name}"] = import_module(f"localsgd.engine.{name}")
    for module in (schedules, schedules.fixed):
        vars(module).update(
            _Every=_made_by(schedules.every),
            _PostLocal=_made_by(schedules.post_local),
            _Aligned=_made_by(schedules.aligned),
            _When=schedules.fixed._When,
        )
    _forward(averagers, "localsgd.auto", "AutoAverager")
    vars(lr).update(_Cosine=_made_by(lr.cosine), _Chain=_made_by(lr.chain))
