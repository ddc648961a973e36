"""Fault tolerance for PyTorch, which tells ``localsgd.Survival`` what a round may change."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any
from weakref import proxy

from torch import Tensor
from torch.optim import Optimizer

from localsgd.arrays import Arena
from localsgd.comm import RankFailure
from localsgd.comm.changes import Change
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.protocols import Holder, Stateful
from localsgd.operations import fault_tolerance as core
from localsgd.operations.fault_tolerance import Trained
from localsgd.operations.fault_tolerance.stages import repeat_after_losses
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device import host_access, to_host
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import is_sharded, with_arrays, with_tensors
from localsgd.torch.optimizer import PostLocalSGDOptimizer
from localsgd.torch.options.schedulers import schedulers_of


class Survival(core.Survival):
    """Continues training when workers are lost; like ``localsgd.Survival``, for PyTorch.

        training = localsgd.torch.DiLoCo(torch.optim.AdamW(model.parameters()), 500)
        survival = Survival(training, scheduler)

    It needs MPI, and does not work with ``DistributedDataParallel``, which cannot lose workers. A
    ``GradientStage`` then averages gradients at the end of the backward pass, not during it.
    """

    def _of(self, training: Any) -> Trained:
        return TrainedTensors(training)

    def _change(
        self, change: Change | None, failure: RankFailure | None, *, done: bool | None = None
    ) -> bool:
        with host_access():
            return super()._change(change, failure, done=done)


class TrainedTensors(Trained):
    """The parameters and the state of a ``PostLocalSGDOptimizer``."""

    def __init__(self, training: PostLocalSGDOptimizer) -> None:
        """Raises TypeError if it is not one, or its averager is not from ``localsgd``."""
        if not isinstance(training, PostLocalSGDOptimizer):
            raise TypeError(f"training must be an optimizer of localsgd.torch, got {training!r}")
        if not isinstance(training.averager, ModelAverager):
            raise TypeError(
                f"training must have an averager of localsgd, got {training.averager!r}"
            )
        self._training = proxy(training)
        self.averager = training.averager
        self._adapter = adapter_of(self.averager)

    @property
    def arenas(self) -> Sequence[Arena]:
        return self._adapter.placement.arenas

    def _gradients(self) -> Sequence[Array]:
        return [] if self._training.gradients is None else self._training.gradients.memory

    def take_copies(self) -> None:
        with host_access():
            super().take_copies()

    def _copied(self, part: Stateful) -> dict[str, Any]:
        # Torch's state dicts share memory with the optimizer. A device has no room for a copy, and
        # loading puts the state back there.
        state = part.state_dict()
        entries: Any = state["state"].values() if isinstance(part, Optimizer) else ()
        tensors = [it for of in entries for it in of.values() if isinstance(it, Tensor)]
        there = [tensor for tensor in tensors if not tensor.is_cpu]
        plain = [tensor for tensor in there if not is_sharded(tensor)]
        copies = dict(zip(map(id, plain), to_host(plain), strict=True))
        copies.update((id(tensor), tensor.cpu()) for tensor in there if is_sharded(tensor))
        return deepcopy(state, copies)

    def attach(self, holder: Holder) -> None:
        super().attach(holder)
        # The copy that undoes a round is also the one that the round works on.
        self._training._stages.attach("survival", partial(repeat_after_losses, within=host_access))
        if self._training.gradients is not None:
            self._training.gradients.holder = holder

    def check_growing(self) -> None:
        stage = self._training.gradients
        if stage is not None and stage.after == "host":
            raise ValueError('a GradientStage with after="host" cannot be used with --respawn')

    def schedulers(self) -> Sequence[Stateful]:
        return schedulers_of(self._training.optim)

    @property
    def begun(self) -> bool:
        return self._adapter.placement.begun

    def begin(self) -> None:
        self._adapter.begin(self._training.param_groups)

    def resume(self) -> None:
        self._adapter.resume(self._training.param_groups)

    def _which_parameters(self) -> Any:
        return self._adapter.placement.progress

    def _return_to(self, parameters: Any) -> None:
        self._adapter.placement.progress = parameters

    @outside_modes()
    def state_for_new(self) -> dict[str, Any]:
        given: dict[str, Any] = with_arrays(super().state_for_new())
        return given

    @outside_modes()
    def take_over(self, state: Mapping[str, Any]) -> None:
        self._adapter.placement.reshard()
        tensors = {name: with_tensors(state[name]) for name in ("optim", "buffers")}
        super().take_over({**state, **tensors})
