"""The trainings of ``trainings.py`` with PyTorch.

Learning rate and momentum are powers of two. So products are exact, and it does not matter whether
a processor rounds between a multiplication and an addition.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import numpy as np
import torch

import localsgd.torch as ours
from released import trainings


class TorchWorker(trainings.Worker):
    """One rank of a training with PyTorch."""

    def __init__(self, name: str, comm: Any) -> None:
        self.name, self._rank = name, comm.rank
        params = {key: torch.from_numpy(trainings.start_of(key)) for key in trainings.SHAPES}
        self._model, self._gradients = torch.nn.ParameterDict(params), dict[str, torch.Tensor]()
        self.training = self._make_training(comm)
        self.parts = {"model": self._model, "training": self.training}
        if name == "periodic":
            # Under DDP the two are used together.
            self.parts["hook"] = ours.PostLocalSGDState(comm, None, 3, False)

    def _make_training(self, comm: Any) -> Any:
        plain = self.name in trainings.AVERAGERS or self.name == "SCAFFOLD"
        params = self._model.named_parameters()
        inner = torch.optim.SGD(params, lr=0.125, momentum=0.0 if plain else 0.5)
        if self.name == "periodic":
            return ours.PostLocalSGDOptimizer(inner, ours.PeriodicModelAverager(3, 1, comm))
        if self.name.startswith("hierarchical"):
            levels = {2: "host", 4: "world"}
            averager = ours.HierarchicalModelAverager(levels, 1, comm)
            return ours.PostLocalSGDOptimizer(inner, averager)
        if self.name in trainings.AVERAGERS:
            return ours.PostLocalSGDOptimizer(inner, trainings.AVERAGERS[self.name](comm))
        if self.name in trainings.SETTINGS:
            settings = trainings.SETTINGS[self.name]
            return ours.AutoSGD(inner, model=self._model, comm=comm, settings=settings)
        method, arguments = trainings.METHODS[self.name]
        return getattr(ours, method)(inner, process_group=comm, **arguments())

    def values(self) -> dict[str, np.ndarray]:
        return {key: param.detach().numpy() for key, param in self._model.items()}

    def _set_gradient(self, key: str, values: np.ndarray) -> None:
        if self.name not in trainings.SETTINGS:
            self._model[key].grad = torch.from_numpy(values)
            return
        # Gradients are averaged in the backward pass, so one pass must compute all of them.
        self._gradients[key] = torch.from_numpy(values)
        if key == [*self._model][-1]:
            self._model.zero_grad()
            sum((self._model[k] * it).sum() for k, it in self._gradients.items()).backward()


class FreezingWorker(TorchWorker):
    """Freezes the first parameter from the step in its name, as in "DiLoCo @4"."""

    def __init__(self, name: str, comm: Any) -> None:
        name, _, step = name.partition(" @")
        super().__init__(name, comm)
        self._frozen_from = int(step)

    def take_steps(self, steps: range) -> None:
        for step in steps:
            self.freeze(step)
            super().take_steps(range(step, step + 1))

    def load(self, state: Any) -> None:
        self.freeze(trainings.SAVED_AFTER)
        # torch's optimizers would change the sample's tensors.
        super().load(deepcopy(state))

    def freeze(self, step: int) -> None:
        if step >= self._frozen_from:
            self._model["a"].requires_grad_(False).grad = None

    def _set_gradient(self, key: str, values: np.ndarray) -> None:
        if self._model[key].requires_grad:
            super()._set_gradient(key, values)


# numpy has no view of a tensor in bfloat16, and torch's Adam rounds by the processor.
NAMES = [
    name
    for name in (*trainings.AVERAGERS, *trainings.METHODS, *trainings.SETTINGS)
    if not name.endswith(("bfloat16", "AdamW"))
]
