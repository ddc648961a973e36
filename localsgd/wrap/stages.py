"""``Stages``: recognizes a new optimizer for parameters that have taken local steps."""

from __future__ import annotations

from collections.abc import MutableMapping
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from localsgd.wrap.report import Figures
from localsgd.wrap.training import Training


class Stages:
    """Remembers the trainings of each parameter, which may outlive its wrappers and optimizers."""

    def __init__(self) -> None:
        self._figures: MutableMapping[Tensor, Figures] = WeakIdKeyDictionary()
        self._first_optimizers: WeakSet[Optimizer] = WeakSet()

    def add(self, training: Training) -> None:
        """Tells the schedule of a new training whether it restarts earlier rounds. Collective."""
        was_local = False
        for param in training.params:
            earlier = self._figures.get(param)
            if earlier is not None and earlier.has_local_passes and earlier.steps:
                was_local = True
            else:
                self._figures[param] = training.figures
        # In join() a rank may have had no pass.
        if not any(training.averager.comm.collect_ranks(was_local, label="earlier local steps")):
            self._first_optimizers.update(training.optimizers)
        elif self._first_optimizers.isdisjoint(training.optimizers):
            training.averager.rule.plan.follows_local_steps = True
