"""Finds mistakes after which workers train, but do not average what the program intends."""

from __future__ import annotations

import math
import warnings
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch import Tensor

from localsgd.checks import caller_level
from localsgd.comm import Communicator
from localsgd.comm.groups.workers import same_part
from localsgd.torch.gradients.wrappers import wrappers_in_use
from localsgd.torch.model import adopted_models, local_of

_ALL: WeakSet[Replicas] = WeakSet()
_ROUNDING = 1e-4


class Replicas:
    """Checks one training at its start; rank 0 warns.

    Attributes:
        is_method: whether it is one of our methods, which refuse what torch's class lets pass.
    """

    is_method = False

    def __init__(self, optim: Any) -> None:
        self._optim = optim
        # The model's parameters that this optimizer does not have, and their versions at its start.
        self._others: list[tuple[str, Tensor, int]] = []
        self._steps = 0
        _ALL.add(self)

    def require_warmup(self, comm: Communicator) -> None:
        """Raises ValueError if a method's warm-up has no averaged gradients. Collective.

        Call it at the first step of a warm-up without a stage.
        """
        if not self.is_method or comm.size == 1 or comm.growable or comm.joining:
            return
        params = [param for group in self._optim.param_groups for param in group["params"]]
        has_ddp = any({*params} & {*module.parameters()} for module in wrappers_in_use())
        grads = [local_of(param.grad) for param in params if param.grad is not None]
        norm = math.hypot(*(grad.detach().abs().float().norm().item() for grad in grads))
        reports = same_part(comm).collect(0.0 if has_ddp else norm, label="the warm-up")
        # A worker may skip the step, and two kinds of device round differently.
        norms = [found for found in reports if 0 < found < math.inf]
        differ = bool(norms) and not math.isclose(min(norms), max(norms), rel_tol=_ROUNDING)
        if any(comm.collect_ranks(differ, label="the warm-up")):
            raise ValueError(
                "workers must average their gradients in warmup_steps, got different ones: pass "
                "model=model to the method, or use synchronous_steps= to average parameters"
            )

    def check_gradients(self, comm: Communicator, *, warmup: int, replaces_ddp: bool) -> None:
        """Warns if DDP averages gradients, or if nothing does in the warm-up.

        Call it at the first step. DDP may average gradients inside ``no_sync()``, or with a
        communication hook.

        Args:
            warmup: the last step of a warm-up in which only DDP could average gradients, or 0.
            replaces_ddp: whether the method averages gradients itself, so that no hook is meant.
        """
        if comm.rank or comm.size == 1:
            return
        own = self._parameters()
        self._steps, self._others = (
            0,
            [
                (name, param, param._version)
                for model in adopted_models(own)
                for name, param in model.named_parameters()
                if param.requires_grad and param not in own
            ],
        )
        # A hook on the model would stay on its copies, and a compiled model does not call it.
        found = wrappers_in_use()
        counts = {module: len(own.intersection(module.parameters())) for module in found}
        for module, count in counts.items():
            averages = count and module.require_backward_grad_sync
            averages = averages and (replaces_ddp or not module._comm_hooks)
            if averages and dist.get_world_size(module.process_group) >= comm.size:
                hook = ", or register_comm_hook(PostLocalSGDState(...), post_localSGD_hook)"
                hook = "" if replaces_ddp else hook
                warnings.warn(
                    f"DistributedDataParallel averages the gradients of {count} parameters among "
                    f"all {comm.size} workers in every step, which keeps them equal, so that "
                    f"averaging parameters changes nothing: train the module without DDP{hook}",
                    stacklevel=caller_level(),
                )
                return
        if warmup and not any(counts.values()):
            warnings.warn(
                f"gradients are not averaged in the warm-up, which ends at step {warmup}: pass "
                "model=model to the method, or use a GradientStage",
                stacklevel=caller_level(),
            )

    def check_others(self, had_round: object) -> None:
        """Warns of parameters that have changed by the first round, but that no training averages.

        Another optimizer may step after this one, so the check waits for the second step.
        """
        self._steps += 1
        if not self._others or not had_round or self._steps < 2:
            return
        others, self._others = self._others, []
        # Workers that are threads may create their trainings meanwhile.
        trainings = filter(None, (entry() for entry in _ALL.data.copy()))  # type: ignore[attr-defined]
        averaged = set().union(*(each._parameters() for each in trainings))
        names = [name for name, it, then in others if it._version != then and it not in averaged]
        if names:
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            warnings.warn(
                f"parameter {names[0]!r}{more} changed during training, but no round averages it, "
                "so workers drift apart: pass all optimizers, as in DiLoCo([muon, adamw], ...)",
                stacklevel=caller_level(),
            )

    def _parameters(self) -> set[Tensor]:
        return {param for group in self._optim.param_groups for param in group["params"]}
