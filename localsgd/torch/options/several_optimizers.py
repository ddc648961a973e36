"""A list of torch optimizers as one inner optimizer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from localsgd.core.options.several_optimizers import Combined
from localsgd.torch.model import check_optimizer
from localsgd.torch.options.optimizer_state import is_schedule_free


class CombinedTensors(Combined):
    """``Combined`` for optimizers of torch."""

    @property
    def defaults(self) -> dict[str, Any]:
        """The defaults that all have, from which schedulers learn what they can change."""
        first, *others = (getattr(each, "defaults", {}) for each in self.optimizers)
        return {key: first[key] for key in first if all(key in other for other in others)}

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        return super().step(closure and torch.enable_grad()(closure))


def as_one(optim: Any) -> Any:
    """One optimizer for a list, whose entries it checks; anything else as it is."""
    if not isinstance(optim, list | tuple):
        return optim
    for each in optim:
        check_optimizer(each)
        if is_schedule_free(each):
            raise TypeError(f"a schedule-free optimizer must be the only one, got {optim!r}")
    return CombinedTensors(optim)
