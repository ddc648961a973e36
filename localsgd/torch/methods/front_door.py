"""The base class of the methods for torch optimizers."""

from __future__ import annotations

from torch.nn import Module
from torch.optim import Optimizer

from localsgd import methods
from localsgd.averagers import RAISING, Guard
from localsgd.checks import agreed_at_once, refuse_options
from localsgd.comm import Codec
from localsgd.lr import Rate
from localsgd.methods import Recipe
from localsgd.torch.arrays import ModuleBuffers, workers_training
from localsgd.torch.averagers import CoreAverager, params_in
from localsgd.torch.comm import ProcessGroup, communicator
from localsgd.torch.gradients import GradientStage
from localsgd.torch.training import PostLocalSGDOptimizer
from localsgd.training import State


class FrontDoor(methods.FrontDoor, PostLocalSGDOptimizer):
    """The base class of the methods."""

    # type: it has the averager of ``localsgd``
    averager: CoreAverager  # type: ignore[assignment]

    def __init__(
        self,
        optim: Optimizer,
        recipe: Recipe,
        *,
        synchronous_steps: int = 0,
        warmup_steps: int = 0,
        process_group: ProcessGroup = None,
        comm: ProcessGroup = None,
        gradients: Module | None = None,
        rate: Rate | None = None,
        state: State = "local",
        buffers: ModuleBuffers | None = None,
        compress: Codec | None = None,
        error_feedback: bool = True,
        guard: Guard | None = RAISING,
        outer_on_device: bool = False,
        **unknown: object,
    ) -> None:
        """Collective. Arguments and errors are as in ``LocalSGD``."""
        refuse_options(self, unknown, FrontDoor.__init__.__kwdefaults__ or ())
        if comm is not None and process_group is not None:
            raise TypeError("comm and process_group are two names for the workers, got both")
        if gradients is not None:
            if not isinstance(gradients, Module):
                raise TypeError(
                    f"gradients must be the model, a torch.nn.Module, got {gradients!r}"
                )
            if not warmup_steps:
                synchronous_steps, warmup_steps = 0, synchronous_steps
        params = params_in(getattr(optim, "param_groups", ()))
        comm = workers_training(params, communicator(process_group if comm is None else comm))
        steps = {"synchronous_steps": synchronous_steps, "warmup_steps": warmup_steps}
        rounds = {"compress": compress, "error_feedback": error_feedback, "guard": guard}
        with agreed_at_once(comm):
            made = recipe(comm, steps, rounds)
        averager = CoreAverager(made, outer_on_device=outer_on_device)
        PostLocalSGDOptimizer.__init__(
            self, optim, averager, state=state, buffers=buffers, rate=rate
        )
        if gradients is not None:
            self.gradients = GradientStage(gradients, averager)
