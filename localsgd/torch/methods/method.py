"""The base class of the methods for torch optimizers."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from torch import Tensor
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from localsgd.averagers.streaming.averager import StreamingAverager
from localsgd.checks import agreed_at_once, checked_flag
from localsgd.comm import NON_MEMBER, Codec, Communicator
from localsgd.comm.support.log import log
from localsgd.core.averager import ModelAverager
from localsgd.core.guard import RAISING, Guard
from localsgd.core.mean import Mean
from localsgd.core.options.anchored import AnchoredMean
from localsgd.core.options.optimizer_state import State
from localsgd.core.schedules import Schedule
from localsgd.lr import Rate
from localsgd.methods import method
from localsgd.methods.method import Recipe, add_observers, round_options
from localsgd.outer import SlowMo
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device.codecs import runs_on_devices
from localsgd.torch.device.room import require_room
from localsgd.torch.distributed import ProcessGroup, communicator, either
from localsgd.torch.gradients.stage import GradientStage, close_stage_of
from localsgd.torch.methods.kept_rounds import refuse_undone_rounds
from localsgd.torch.model import ModuleBuffers, adopt_whole, local_of, workers, workers_training
from localsgd.torch.model.adoption import check_model
from localsgd.torch.model.shards import name_model
from localsgd.torch.operations.survival import Survival
from localsgd.torch.optimizer import PostLocalSGDOptimizer
from localsgd.torch.options.several_optimizers import as_one
from localsgd.torch.options.start import merge_earlier_steps
from localsgd.torch.selecting import params_in
from localsgd.tuning.averager import AutoAverager
from localsgd.tuning.forecast import fewest_bits


class Method(method.Method, PostLocalSGDOptimizer):
    """The base class of the methods."""

    _as_one = staticmethod(as_one)

    def __init__(
        self,
        optim: Optimizer | Sequence[Optimizer],
        recipe: Recipe,
        *,
        model: Module | None = None,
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
        spread: Schedule | None = None,
        fault_tolerant: bool = False,
        **unknown: Any,
    ) -> None:
        """Collective. Arguments and errors are as in ``LocalSGD``."""
        rounds = round_options(self, unknown, Method.__init__.__kwdefaults__ or ())
        rounds.update(compress=compress, error_feedback=error_feedback, guard=guard)
        inner, comm = as_one(optim), communicator(either(comm, process_group))
        if gradients is not None:
            if not isinstance(gradients, Module):
                raise TypeError(
                    f"gradients must be the model, a torch.nn.Module, got {gradients!r}"
                )
            if not warmup_steps:
                synchronous_steps, warmup_steps = 0, synchronous_steps
        params = params_in(getattr(inner, "param_groups", ()))
        if model is None:
            comm = workers_training(params, comm)
        else:
            _check_model(model, params.values())
            close_stage_of(model)
            _merge_earlier_steps(model, comm)
            adopted = adopt_whole(model, comm)
            comm, buffers = adopted.comm, adopted.buffers if buffers is None else buffers
            if warmup_steps and gradients is None and comm is not NON_MEMBER:
                if not (comm.growable or comm.joining):
                    gradients = model
                elif not synchronous_steps:
                    synchronous_steps, warmup_steps = warmup_steps, 0
        steps = {"synchronous_steps": synchronous_steps, "warmup_steps": warmup_steps}
        with agreed_at_once(comm):
            made = recipe(comm, steps, rounds)
        if checked_flag("outer_on_device", outer_on_device):
            _check_rounds_on_device(made, compress, params.values(), may_fail=fault_tolerant)
            adapter_of(made).placement.outer_on_device = True
        PostLocalSGDOptimizer.__init__(self, inner, made, state=state, buffers=buffers, rate=rate)
        has_rounds = made.period != 1 and not isinstance(made, AutoAverager)
        if has_rounds and state != "reset" and comm is not NON_MEMBER and comm.size > 1:
            refuse_undone_rounds(self)
        self._tracking.is_method = True
        self._tracking.start.watch(model, is_equal=model is not None)
        if gradients is not None:
            self.gradients = GradientStage(gradients, made)
        add_observers(self, made, spread, Survival if fault_tolerant else None)


def _merge_earlier_steps(model: Module, ranks: Communicator) -> None:
    """A worker that joins gets the model of the others instead."""
    if ranks is not NON_MEMBER and ranks.size > 1 and not (ranks.growable or ranks.joining):
        name_model(model)
        merge_earlier_steps(model, workers(model, ranks))


def _check_rounds_on_device(
    averager: ModelAverager, codec: Codec | None, params: Collection[Tensor], *, may_fail: bool
) -> None:
    """Raises ValueError unless the rounds work on tensors, and MemoryError if they do not fit."""
    outer = averager.outer
    is_tuned = isinstance(averager, AutoAverager)
    # That of SlowMo exists only in a round.
    has_formula = outer is None or isinstance(outer, SlowMo) or outer.scalar_step() is not None
    is_blocking = type(averager.rule) in (Mean, AnchoredMean)
    is_compressed = codec is not None and isinstance(averager, StreamingAverager)
    if not is_tuned and not (has_formula and (is_blocking or is_compressed)):
        raise ValueError(
            "outer_on_device needs blocking rounds or compressed ones, whose outer optimizer is "
            f"outer.SGD without restarts or outer.SlowMo, as in DiLoCo and SlowMo, got {averager!r}"
        )
    has_device_codec = is_tuned or (codec is not None and runs_on_devices(codec))
    if has_device_codec and not may_fail and averager.comm is not NON_MEMBER:
        topology = averager.comm.topology
        if topology.most_neighbours > 1 and len(topology.hosts) > 1:
            _warn_of_shared_hosts(averager.comm)
        else:
            hosts = len(topology.hosts)
            trained = [local_of(param) for param in params if param.requires_grad]
            require_room(trained, hosts, is_direct=is_tuned and fewest_bits(hosts) == 1)


def _warn_of_shared_hosts(comm: Communicator) -> None:
    if comm.rank == comm.part == 0:
        log.warning(
            "outer_on_device leaves compressed rounds on the host, since the workers of a host "
            "average their weights in its memory"
        )


def _check_model(model: Module, params: Collection[Tensor]) -> None:
    check_model(model, params)
    if any(isinstance(module, DistributedDataParallel) for module in model.modules()):
        raise TypeError(
            "model must not be wrapped in DistributedDataParallel, which would average gradients "
            "in every step: pass the module itself, and train without DDP"
        )
