"""``Tracking``: follows what a program does to the model of a torch training between steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakSet, ref

from torch import Tensor

from localsgd.checks import later_uses
from localsgd.comm import NON_MEMBER
from localsgd.core.averager import ModelAverager
from localsgd.core.companions import Companion
from localsgd.core.options.gradient_stage import warmup_of
from localsgd.core.options.write_detector import REPLACED
from localsgd.core.options.writes import Writes
from localsgd.core.stages import Calls
from localsgd.data.feed import own_feed
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device import wait_for_devices
from localsgd.torch.gradients.scales import begin_with_equal_scales
from localsgd.torch.gradients.warmup import HookWarmup
from localsgd.torch.gradients.wrappers import OwnWrappers
from localsgd.torch.model import adopted_models
from localsgd.torch.options.other_buffers import OtherBuffers
from localsgd.torch.options.other_parameters import OtherParameters
from localsgd.torch.options.replicas import check_gradients, require_warmup
from localsgd.torch.options.start import Start
from localsgd.torch.options.tensor_weights import TensorWeights

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer

# What a training adds to its averager's state, whose keys torch.distributed.checkpoint may change.
_HOOK_PASSES = "hook passes"
NOTES = _HOOK_PASSES, REPLACED

_ALL: WeakSet[Tracking] = WeakSet()


class Tracking:
    """Knows where one training's parameters come from, and which DDP wrappers have them.

    Attributes:
        is_method: whether it is one of our methods, which refuse what torch's class lets pass.
        loads: None if a load does no harm: without an anchor or a ``GradientStage``.
    """

    def __init__(self, optim: Any, averager: Any) -> None:
        self._optim = optim
        self.is_method = False
        self.start = Start(optim)
        self.wrappers = OwnWrappers(optim)
        self.loads: TensorWeights | None = None
        self._writes: Writes | None = None
        self._warmup = HookWarmup(averager, self.wrappers)
        self._other_buffers = OtherBuffers(optim, self.wrappers)
        _ALL.add(self)

    def connect(self, training: PostLocalSGDOptimizer) -> None:
        """Lets the training's averager use its optimizer and its start."""
        core = training._core
        if core is None:
            return
        adapter = adapter_of(core)
        adapter.attach(training.optim)
        adapter.placement.make_equal = self.start.make_equal
        if core.rule.keeps_arrays:
            self.watch_writes(training)

    def watch_writes(self, training: PostLocalSGDOptimizer) -> Writes:
        if self._writes is None:
            core = training._core_for("gradients")
            self.loads = TensorWeights(core, self._optim, self.start.model)
            self._writes = Writes(core, self.loads)
            training._writes = self._writes.detector
            training._stages.attach("writes", self._writes)
        return self._writes

    def notes(self) -> dict[str, Any]:
        """The entries that the training adds to its averager's state."""
        counts = self._warmup.counts()
        return {_HOOK_PASSES: counts} if counts else {}

    def after_loading(self, notes: Mapping[str, Any]) -> None:
        """Call it with the averager's state, after the training was loaded."""
        self.start.accept_parameters()
        self._warmup.load(notes.get(_HOOK_PASSES, ()))
        if self._writes is not None and self.loads is not None:
            self._writes.detector.resume(notes)
            self.loads.is_resuming = True

    def track_flushes(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        """The stage whose flush averages the remaining buffers."""
        return replace(calls, flush=partial(self._flush, training._core, training.along, calls))

    def _flush(
        self, core: ModelAverager | None, along: Sequence[Companion], calls: Calls
    ) -> object:
        if core is None or core.comm is NON_MEMBER or not core.rule.is_collective:
            return calls.flush()
        weight = core.counting.weight(0)
        had_round = calls.flush()
        if core.comm.size > 1:
            with core.rule.policy.communicating():
                self._other_buffers.average(core, along, weight)
        self.start.history.has_steps = False
        return had_round

    def begin_with_tensors(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        """The stage that lets the averager begin, or continue with other parameters."""
        optim = training.optim
        core = training._core
        stage = training.gradients
        if core is None:
            return calls
        adapter = adapter_of(core)

        def begin_together() -> None:
            self._check_start(training, core)
            calls.begin()
            core.begin(optim.param_groups)
            group = None if stage is None else stage.group
            # A worker that joins begins while the others train.
            if group is not None and not (core.comm.growable or core.comm.joining):
                begin_with_equal_scales(group, core.step)

        def begin() -> None:
            self.start.history.has_steps = True
            if not adapter.has_begun_with(optim.param_groups):
                begin_again()
            self.wrappers.are_final = True

        def begin_again() -> None:
            if self._writes is not None:
                self._writes.detector.record_loads()
            if core.rule.keeps_arrays and any(later_uses(core, self, True)):
                raise ValueError(
                    f"each optimizer must have its own averager, got one for two of them: {core!r}"
                )
            self.connect(training)
            own_feed().synchronize = partial(_wait_for_devices, ref(self))
            calls.hold(begin_together)

        return replace(calls, begin=begin)

    def _check_start(self, training: PostLocalSGDOptimizer, core: ModelAverager) -> None:
        """Whether the workers average what the program intends; rank 0 warns. Collective."""
        comm = core.comm
        if comm is NON_MEMBER:
            return
        params = _parameters_of(self._optim)
        has_stage = training.gradients is not None
        warmup = warmup_of(core)
        if has_stage or core.step >= warmup:
            warmup = 0
        if warmup and self.is_method:
            require_warmup(params, comm)
        if comm.rank == 0 and comm.size > 1:
            check_gradients(params, comm.size, warmup=warmup, replaces_ddp=has_stage)
            if models := adopted_models(params):
                others = OtherParameters(models, params, core.step, _averaged_parameters)
                training._stages.attach("other_parameters", others)


def _parameters_of(optim: Any) -> set[Tensor]:
    return {param for group in optim.param_groups for param in group["params"]}


def _averaged_parameters() -> set[Tensor]:
    # Workers that are threads may create their trainings meanwhile.
    trackings = filter(None, (entry() for entry in _ALL.data.copy()))  # type: ignore[attr-defined]
    return set().union(*(_parameters_of(tracking._optim) for tracking in trackings))


def _wait_for_devices(tracking: ref[Tracking]) -> None:
    if (alive := tracking()) is not None:
        wait_for_devices(alive._optim)
