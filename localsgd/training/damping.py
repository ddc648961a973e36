"""``Damping``: lowers learning rate and momentum of the inner optimizer, only during its step.

Schedulers, loggers and checkpoints see the program's own values.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from localsgd.tuning import Setting


class Damping:
    """Applies ``lr_factor`` and ``beta1`` of a setting to parameter groups."""

    def __init__(self) -> None:
        self._originals: list[tuple[dict[str, Any], str, Any]] = []

    def apply(self, groups: Iterable[dict[str, Any]], setting: Setting) -> None:
        """Changes the groups until ``undo``."""
        for group in groups:
            if setting.lr_factor != 1:
                self._replace(group, "lr", group["lr"] * setting.lr_factor)
            if setting.beta1 is not None and "betas" in group:
                first, *others = group["betas"]
                # ``0 * first`` keeps the type: torch refuses a float beside a tensor.
                self._replace(group, "betas", (min(first, setting.beta1 + 0 * first), *others))

    def undo(self) -> None:
        while self._originals:
            group, key, value = self._originals.pop()
            group[key] = value

    def _replace(self, group: dict[str, Any], key: str, value: Any) -> None:
        self._originals.append((group, key, group[key]))
        group[key] = value
