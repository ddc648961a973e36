"""The inner optimizer: its kind, and the changes that a setting makes to it during its step.

Closures, schedulers, loggers and checkpoints see the program's own values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from localsgd.auto.rule import Inner
from localsgd.auto.setting import Setting


def kind_of(optimizers: Sequence[Any]) -> Inner:
    """By the names of the classes, so that it also knows those of other libraries."""
    names = [" ".join(it.__name__ for it in type(each).__mro__) for each in optimizers]
    if any("Muon" in name for name in names):
        return "muon"
    is_adam = all("Adam" in name and "ScheduleFree" not in name for name in names)
    groups = (group for each in optimizers for group in each.param_groups)
    return "adam" if is_adam and all(it.keys() >= {"lr", "betas"} for it in groups) else "other"


class Damping:
    """Applies ``lr_factor`` and ``beta1`` of a setting to an optimizer."""

    def __init__(self) -> None:
        self._originals: list[tuple[dict[str, Any], str, Any]] = []
        self._applied: tuple[Any, Setting] | None = None

    @contextmanager
    def applied(self, optim: Any, setting: Setting) -> Iterator[None]:
        """A block in which the optimizer has the setting's values."""
        try:
            self._apply(optim, setting)
            yield
        finally:
            self._undo()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """A block within ``applied`` in which it has the program's values, which may change."""
        applied = self._applied
        self._undo()
        try:
            yield
        finally:
            if applied is not None:
                self._apply(*applied)

    def _apply(self, optim: Any, setting: Setting) -> None:
        self._applied = optim, setting
        for group in optim.param_groups:
            if setting.lr_factor != 1 and "lr" in group:
                self._replace(group, "lr", group["lr"] * setting.lr_factor)
            elif setting.lr_factor != 1:
                # optax has its rate inside the transformation, so ``Optax`` scales the updates.
                self._replace(vars(optim), "update_scale", optim.update_scale * setting.lr_factor)
            if setting.beta1 is not None and "betas" in group:
                first, *others = group["betas"]
                # ``0 * first`` keeps the type: torch refuses a float beside a tensor.
                self._replace(group, "betas", (min(first, setting.beta1 + 0 * first), *others))

    def _undo(self) -> None:
        self._applied = None
        while self._originals:
            group, key, value = self._originals.pop()
            group[key] = value

    def _replace(self, group: dict[str, Any], key: str, value: Any) -> None:
        self._originals.append((group, key, group[key]))
        group[key] = value
