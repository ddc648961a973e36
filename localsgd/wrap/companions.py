"""What travels with some of the rounds: buffers, and the state of schedule-free optimizers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from torch import Tensor
from torch.optim import Optimizer

from localsgd.comm import Communicator, same_part
from localsgd.torch.model import local_of
from localsgd.torch.tuning.copies import copy_differing
from localsgd.wrap.weights import weights_of


class CopiedBuffers:
    """Gives all workers the buffers of the first, as DDP does in every step.

    Attributes:
        nbytes: the size of those that differed last time; at first, of all.
    """

    words, holds_buffers = "buffers", True

    def __init__(self, buffers: Callable[[], Mapping[str, Tensor]]) -> None:
        self._buffers = buffers
        self.nbytes = sum(it.numel() * it.element_size() for it in buffers().values())

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Buffers whose shapes differ stay as they are."""

    def join(self, group: Communicator, weight: float | None) -> None:
        self.nbytes = copy_differing(self._buffers(), group, gives=weight != 0)


class ScheduleFreeState:
    """Averages the second set of weights, toward which such an optimizer pulls the model."""

    words = "the state of a schedule-free optimizer"

    def __init__(self, optimizer: Optimizer, params: Sequence[Tensor]) -> None:
        self._optimizer, self._params = optimizer, params
        self.nbytes = sum(param.nbytes for param in params)

    def ready(self, group: Communicator, weight: float | None) -> None:
        """``join`` leaves out what a worker lacks."""

    def join(self, group: Communicator, weight: float | None) -> None:
        states = [self._optimizer.state.get(param, {}) for param in self._params]
        own = {str(number): local_of(it["z"]) for number, it in enumerate(states) if "z" in it}
        finite = [name for name, values in own.items() if values.isfinite().all()]
        common = {*own}.intersection(*same_part(group).collect(finite, label=self.words))
        for arena in weights_of({name: it for name, it in own.items() if name in common}, group):
            arena.average(group, weight=weight, label=self.words)
