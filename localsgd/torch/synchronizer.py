"""The ``Synchronizer`` of a torch optimizer, whose gradients are averaged in backward passes."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import ref

import torch

from localsgd.checks import caller_level, later_uses
from localsgd.comm import NON_MEMBER
from localsgd.core.attributes import cached_without_lock
from localsgd.core.averager import ModelAverager
from localsgd.core.options.gradient_stage import warmup_of
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.refusals.inner_steps import InnerSteps, optimizers_to_watch
from localsgd.core.synchronizer import Synchronizer
from localsgd.data.feed import own_feed
from localsgd.torch.adapting import CoreAverager
from localsgd.torch.device import host_access, wait_for_devices
from localsgd.torch.gradients.scales import begin_with_equal_scales
from localsgd.torch.gradients.warmup import HookWarmup
from localsgd.torch.gradients.wrappers import OwnWrappers
from localsgd.torch.hook import waits_in_passes
from localsgd.torch.options.checkpointing import makes_state
from localsgd.torch.options.loaded_weights import LoadedWeights
from localsgd.torch.options.optimizer_state import reset_state
from localsgd.torch.options.other_buffers import OtherBuffers
from localsgd.torch.options.replicas import Replicas
from localsgd.torch.options.start import Start

T = TypeVar("T")

# What a training adds to its averager's state, whose keys torch.distributed.checkpoint may change.
_HOOK_PASSES = "hook passes"
_REPLACED = "weights were replaced"
NOTES = _HOOK_PASSES, _REPLACED

if TYPE_CHECKING:
    from localsgd.torch.tuning.guarded_rounds import GuardedRounds


class TensorSynchronizer(Synchronizer):
    """Runs the rounds of one training in PyTorch."""

    # type: it has the averager of ``localsgd``
    averager: CoreAverager  # type: ignore[assignment]
    # The last step that was announced within ``uneven()`` before its gradients were averaged.
    announced = 0
    # The safeguards of ``AutoSGD``.
    guarded: GuardedRounds | None = None
    watches_loads = True
    # None if rounds keep nothing that a load would outdate.
    loads: LoadedWeights | None = None
    # As in torch, whose schedulers and scalers keep their own attributes on each optimizer.
    forwards_attributes = False
    # As in torch, only DDP or a stage averages gradients.
    is_warming_up = False
    # Removes the hooks that notice steps of the inner optimizer by itself; None without them.
    _hooks: ExitStack | None = None

    def __init__(self, optim: Any, averager: Any) -> None:
        super().__init__(optim, averager)
        self.replicas, self._said = Replicas(optim), set[str]()
        self.start = Start(optim)
        self._wrappers = OwnWrappers(optim)
        self._warmup = HookWarmup(averager, self._wrappers)
        self._other_buffers = OtherBuffers(optim, self._wrappers)

    def attach(self) -> None:
        """Lets the averager use this training's optimizer and safeguards."""
        core = self.core
        if core is None:
            return
        self.averager.attach(self.optim)
        self.averager.make_equal = self.start.make_equal
        if self.loads is None and core.rule.keeps_arrays and self.watches_loads:
            self.averager.guarded = self.loads = LoadedWeights(self.averager, self.optim)

    def notes(self) -> dict[str, Any]:
        """The entries that this training adds to its averager's state."""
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

    def say_once(self, warning: str) -> None:
        """Warns, unless this training has given the same warning before."""
        if warning not in self._said:
            self._said.add(warning)
            warnings.warn(warning, stacklevel=caller_level())

    def watch_inner_steps(self) -> None:
        """Refuses steps of only the inner optimizer, until this training steps or closes."""
        watch = InnerSteps(self)
        # A hook cannot remove itself, since torch is iterating over the hooks.
        self._hooks = ExitStack()
        for index, optim in enumerate(optimizers_to_watch(self)):
            if hasattr(optim, "_optimizer_step_pre_hooks"):
                handle = optim.register_step_pre_hook(partial(_count_inner_step, watch, index))
                self._hooks.callback(handle.remove)

    def _remove_hooks(self) -> None:
        if self._hooks is not None:
            self._hooks.close()
            self._hooks = None

    @cached_without_lock
    def core(self) -> ModelAverager | None:
        return self.averager.averager if isinstance(self.averager, CoreAverager) else None

    @property
    def params(self) -> Any:
        return self.optim.param_groups

    def begin(self) -> None:
        averager, groups, core = self.averager, self.params, self.core
        if self.loads is not None:
            self.loads.settle()
        if core is None or averager.has_begun_with(groups):
            return
        if core.rule.keeps_arrays and any(later_uses(core, self, True)):
            raise ValueError(
                f"each optimizer must have its own averager, got one for two of them: {core!r}"
            )
        self.attach()
        own_feed().synchronize = partial(_wait_for_devices, ref(self))

        def begin() -> None:
            if core.comm is not NON_MEMBER:
                warmup = warmup_of(core)
                is_alone = self.gradients is None and core.step < warmup
                if is_alone:
                    self.replicas.require_warmup(core.comm)
                self.replicas.check_gradients(
                    core.comm,
                    warmup=warmup if is_alone else 0,
                    replaces_ddp=self.gradients is not None,
                )
            if self.guarded is not None:
                self.guarded.before_change()
            averager.begin(groups)
            group = None if self.gradients is None else self.gradients.group
            # A worker that joins begins while the others train.
            if group is not None and not (core.comm.growable or core.comm.joining):
                begin_with_equal_scales(group, core.step)

        self.hold(begin)

    def step_averaged(self, *, skip: bool) -> None:
        """Takes the step of the others with the mean of their gradients, if these are averaged."""
        self.optim.zero_grad()
        if self.gradients is not None and self.gradients.average(skip=skip):
            self.begin()
            self.step_inner()

    def step_inner(self, closure: Callable[[], Any] | None = None) -> Any:
        """Also hides the averager's numbers from the inner optimizer's hooks."""
        if self._hooks is not None:
            self._remove_hooks()
        self.start.drift.is_present = True
        self._wrappers.are_final = True
        if not self._adjusts and self.guarded is None:
            return super().step_inner(closure)
        with ExitStack() as stack:
            for optim in optimizers_in(self.optim):
                for name in ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"):
                    if hooks := getattr(optim, name, None):
                        stack.enter_context(self._unadjusted_in(hooks))
            if self.guarded is None:
                return super().step_inner(closure)
            return self.guarded.take_step(super().step_inner, closure)

    @contextmanager
    def _unadjusted_in(self, hooks: dict[int, Callable[..., Any]]) -> Iterator[None]:
        def call(hook: Callable[..., Any], *arguments: Any) -> Any:
            with self.unadjusted():
                return hook(*arguments)

        own = dict(hooks)
        hooks.update({key: partial(call, hook) for key, hook in own.items()})
        try:
            yield
        finally:
            hooks.update({key: hook for key, hook in own.items() if key in hooks})

    def restart(self) -> None:
        if self.guarded is not None:
            self.guarded.safeguards.accept_writes()
        super().restart()
        if self.loads is not None:
            self.loads.reset()

    def _flush_averager(self) -> object:
        core = self.core
        if core is None or core.comm is NON_MEMBER or not core.rule.is_collective:
            return super()._flush_averager()
        weight = core.counting.weight(0)
        held = super()._flush_averager()
        if core.comm.size > 1:
            with core.rule.policy.communicating():
                self._other_buffers.average(core, self.along, weight)
        self.start.drift.is_present = False
        return held

    def close(self) -> None:
        super().close()
        self._remove_hooks()
        if self.gradients is not None:
            self.gradients.close()

    @contextmanager
    def uneven(self) -> Iterator[None]:
        self._refuse_hook()
        stage, self.announced = self.gradients, 0

        def announce_gradients() -> None:
            if self.announced == self.averager.step + 1:
                raise ValueError(
                    "inside uneven(), gradients must be averaged only once per step: use no_sync() "
                    "for all backward passes of a step except the last"
                )
            self.announced = self.averager.step + 1
            self.announce("step", by_gradient=True)

        with super().uneven():
            if stage is not None:
                stage.on_begin = announce_gradients
            try:
                yield
            finally:
                if stage is not None:
                    stage.on_begin = None

    def _refuse_hook(self) -> None:
        """Raises ValueError if DDP's hook would wait for workers without data. Collective."""
        core = self.core_for("uneven()")
        if core.comm is NON_MEMBER or self._ends is not None or self.survival is not None:
            return
        waits = any(map(waits_in_passes, self._wrappers.find()))
        if core.rule.is_collective:
            waits = any(core.comm.collect_ranks(waits, label="uneven()"))
        if waits:
            raise ValueError(
                "uneven() does not work with DistributedDataParallel and post_localSGD_hook, which "
                "would wait for ranks that have no data left: give all ranks equally many batches, "
                "or train without DDP, and give the optimizer "
                'gradients=GradientStage(model, averager, after="host")'
            )

    def announce_checked(self, *, skips: bool) -> None:
        """Announces a step, unless its backward pass has done that."""
        if self._ends is not None and self.announced != self.averager.step + 1:
            self.announce("step")

    def hold(self, work: Callable[[], T], *, due: bool = True) -> T:
        if self.survival is None or not due:
            return work()
        # The copy that undoes a round is also the one that the round works on.
        with host_access():
            return self.survival.hold(work)

    def _has_begun(self) -> bool:
        return self.averager.begun

    def _after_round(self, held: object) -> None:
        self.replicas.check_others(after_round=bool(held))
        if held:
            super()._after_round(held)

    def _reset_state(self) -> None:
        for optim in optimizers_in(self.optim):
            reset_state(optim)


# type: torch does not type it
@torch.compiler.disable  # type: ignore[untyped-decorator]
def _count_inner_step(watch: InnerSteps, index: int, optim: Any, *arguments: object) -> None:
    if watch.is_watching and not makes_state(optim.param_groups):
        watch.count(index)


def _wait_for_devices(training: ref[TensorSynchronizer]) -> None:
    if (alive := training()) is not None:
        wait_for_devices(alive.optim)
