"""``Tracking``: follows what a program does to the model of a torch training between steps."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import ref

from localsgd.checks import later_uses
from localsgd.comm import NON_MEMBER
from localsgd.core.averager import ModelAverager
from localsgd.core.options.gradient_stage import warmup_of
from localsgd.core.stages import Calls, followed
from localsgd.data.feed import own_feed
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device import wait_for_devices
from localsgd.torch.gradients.scales import begin_with_equal_scales
from localsgd.torch.gradients.warmup import HookWarmup
from localsgd.torch.gradients.wrappers import OwnWrappers
from localsgd.torch.options.loaded_weights import LoadedWeights
from localsgd.torch.options.other_buffers import OtherBuffers
from localsgd.torch.options.replicas import Replicas
from localsgd.torch.options.start import Start

if TYPE_CHECKING:
    from localsgd.torch.optimizer import PostLocalSGDOptimizer

# What a training adds to its averager's state, whose keys torch.distributed.checkpoint may change.
_HOOK_PASSES = "hook passes"
_REPLACED = "weights were replaced"
NOTES = _HOOK_PASSES, _REPLACED


class Tracking:
    """Knows where one training's parameters come from, and which DDP wrappers have them.

    Attributes:
        watches_loads: False if safeguards notice all large writes to the weights.
        loads: None if rounds keep nothing that a load would outdate.
    """

    def __init__(self, optim: Any, averager: Any) -> None:
        self._optim = optim
        self.replicas = Replicas(optim)
        self.start = Start(optim)
        self.wrappers = OwnWrappers(optim)
        self.watches_loads = True
        self.loads: LoadedWeights | None = None
        self._warmup = HookWarmup(averager, self.wrappers)
        self._other_buffers = OtherBuffers(optim, self.wrappers)

    def connect(self, training: PostLocalSGDOptimizer) -> None:
        """Lets the training's averager use its optimizer and its start."""
        core = training._core
        if core is None:
            return
        adapter = adapter_of(core)
        adapter.attach(training.optim)
        adapter.placement.make_equal = self.start.make_equal
        if self.loads is None and core.rule.keeps_arrays and self.watches_loads:
            self.loads = LoadedWeights(core, training.optim)
            adapter.guard_by(self.loads)

    def notes(self) -> dict[str, Any]:
        """The entries that the training adds to its averager's state."""
        notes: dict[str, Any] = {}
        if counts := self._warmup.counts():
            notes[_HOOK_PASSES] = counts
        if self.loads is not None and self.loads.are_replaced:
            notes[_REPLACED] = True
        return notes

    def after_loading(self, notes: Mapping[str, Any]) -> None:
        """Call it with the averager's state, after the training was loaded."""
        self.start.accept_parameters()
        self._warmup.load(notes.get(_HOOK_PASSES, ()))
        if self.loads is not None:
            self.loads.reset(are_replaced=notes.get(_REPLACED, False))
            self.loads.is_resuming = True

    def track_steps(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        """The stage that notes local steps, and whose flush averages the remaining buffers."""
        core = training._core
        along = training.along
        drift = self.start.drift

        def step(*args: Any) -> Any:
            drift.is_present = True
            self.wrappers.are_final = True
            return calls.step(*args)

        def flush() -> object:
            if core is None or core.comm is NON_MEMBER or not core.rule.is_collective:
                return calls.flush()
            weight = core.counting.weight(0)
            had_round = calls.flush()
            if core.comm.size > 1:
                with core.rule.policy.communicating():
                    self._other_buffers.average(core, along, weight)
            drift.is_present = False
            return had_round

        return replace(calls, step=step, flush=flush)

    def begin_with_tensors(self, training: PostLocalSGDOptimizer, calls: Calls) -> Calls:
        """The stage that lets the averager begin, or continue with other parameters."""
        optim = training.optim
        core = training._core
        stage = training.gradients
        if core is None:
            return calls
        adapter = adapter_of(core)

        def begin_together() -> None:
            self._check_gradients(core, has_stage=stage is not None)
            calls.begin()
            core.begin(optim.param_groups)
            group = None if stage is None else stage.group
            # A worker that joins begins while the others train.
            if group is not None and not (core.comm.growable or core.comm.joining):
                begin_with_equal_scales(group, core.step)

        def begin() -> None:
            if self.loads is not None:
                self.loads.settle()
            if adapter.has_begun_with(optim.param_groups):
                return
            if core.rule.keeps_arrays and any(later_uses(core, self, True)):
                raise ValueError(
                    f"each optimizer must have its own averager, got one for two of them: {core!r}"
                )
            self.connect(training)
            own_feed().synchronize = partial(_wait_for_devices, ref(self))
            calls.hold(begin_together)

        check = self.replicas.check_others
        return replace(
            calls,
            begin=begin,
            count=followed(calls.count, check),
            sit_out=followed(calls.sit_out, check),
            flush=followed(calls.flush, check),
        )

    def _check_gradients(self, core: ModelAverager, *, has_stage: bool) -> None:
        """Whether gradients are averaged in the warm-up, and only then. Collective."""
        if core.comm is NON_MEMBER:
            return
        warmup = warmup_of(core)
        needs_ddp = not has_stage and core.step < warmup
        if needs_ddp:
            self.replicas.require_warmup(core.comm)
        self.replicas.check_gradients(
            core.comm, warmup=warmup if needs_ddp else 0, replaces_ddp=has_stage
        )


def _wait_for_devices(tracking: ref[Tracking]) -> None:
    if (alive := tracking()) is not None:
        wait_for_devices(alive._optim)
