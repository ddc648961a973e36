"""``Optimizers``: the program's optimizers of one model, as the inner optimizer of ``AutoSGD``."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from localsgd.torch.training.combined import CombinedTensors

# Takes the step that the program has asked for, with this closure instead of its own.
Step = Callable[[Callable[[], Any] | None], Any]


class Optimizers(CombinedTensors):
    """The program steps and clears each optimizer itself, so this does only what it has asked for.

    Attributes:
        is_idle: whether this rank is out of data, so that the program does not clear gradients.
    """

    def __init__(self, optimizers: Sequence[Optimizer], averaged: Collection[Tensor]) -> None:
        """Parameters that are not ``averaged`` by DDP may differ between ranks, and stay hidden."""
        self.optimizers, self._averaged = tuple(optimizers), {*map(id, averaged)}
        self._step: Step | None = None
        self.is_idle = False

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """Copies of the groups, in which each averaged parameter appears once."""
        left, groups = {*self._averaged}, []
        for group in super().param_groups:
            params = [param for param in group["params"] if id(param) in left]
            left.difference_update(map(id, params))
            groups.append({**group, "params": params, "param_names": None})
        return groups

    @contextmanager
    def taking(self, step: Step | None) -> Iterator[None]:
        """A block in which ``step()`` takes this step; otherwise it does nothing."""
        self._step = step
        try:
            yield
        finally:
            self._step = None

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        return None if self._step is None else self._step(closure)

    def zero_grad(self, **options: bool) -> None:
        for group in self.param_groups if self.is_idle else ():
            for param in group["params"]:
                param.grad = None


def params_of(optimizer: Optimizer) -> set[Tensor]:
    return {param for group in optimizer.param_groups for param in group["params"]}
