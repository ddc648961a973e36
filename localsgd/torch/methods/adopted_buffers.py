"""``AdoptedBuffers``: the buffers that asynchronous training averages without being given any."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.optim import Optimizer

from localsgd.comm.communicator import Communicator
from localsgd.torch.model import ModuleBuffers
from localsgd.torch.model.adoption import adopted_buffers
from localsgd.torch.selecting import params_in


class AdoptedBuffers:
    """The buffers of the adopted models that an optimizer trains, found again in every flush."""

    words, holds_buffers = "buffers", True

    def __init__(self, optim: Optimizer) -> None:
        self._optim = optim

    def ready(self, group: Communicator, weight: float | None) -> None:
        """Compares nothing: the program has not said that any buffers must be equal."""

    def withdraw(self) -> None:
        for buffers in self._found():
            buffers.withdraw()

    def join(self, group: Communicator, weight: float | None) -> None:
        for buffers in self._found():
            buffers.join(group, weight)

    def state_dict(self) -> dict[str, Any]:
        return {"models": [buffers.state_dict() for buffers in self._found()]}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        for buffers, state in zip(self._found(), state_dict["models"], strict=True):
            buffers.load_state_dict(state)

    def _found(self) -> list[ModuleBuffers]:
        return adopted_buffers(params_in(self._optim.param_groups).values())
