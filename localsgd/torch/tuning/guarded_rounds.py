"""``GuardedRounds``: connects the safeguards to ``AutoSGD``, whose parameters are in arenas."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any
from weakref import ref

from torch import Tensor
from torch.nn import Module

from localsgd.arrays import Arena
from localsgd.core.listeners import Listener
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.core.options.writes import Writes
from localsgd.core.stages import Calls, preceded
from localsgd.store import Value
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device import Tensors, hand_back, host_access
from localsgd.torch.device.protection import preserving
from localsgd.torch.model import local_of
from localsgd.torch.options.max_norm import tables_with_max_norm
from localsgd.torch.options.optimizer_state import is_schedule_free
from localsgd.torch.tuning.collectives import Closure
from localsgd.torch.tuning.safeguards import Safeguards
from localsgd.tuning.averager import AutoAverager
from localsgd.tuning.restarts import can_fail_by_nan


class GuardedRounds:
    """Runs the steps, rounds and flushes of torch's ``AutoSGD`` under the safeguards."""

    def __init__(
        self,
        averager: AutoAverager,
        optim: Any,
        model: Module,
        writes: Writes,
        *,
        has_levels: bool,
    ) -> None:
        self._placement = adapter_of(averager).placement
        self._averager = averager
        self._model = ref(model)
        optimizers = optimizers_in(optim)
        # Before a flush, its eval() replaces all weights for a while.
        self._swaps_weights = any(map(is_schedule_free, optimizers))
        self.safeguards = Safeguards(self._averager, self, optimizers, has_levels=has_levels)
        self._write_detector = writes.detector
        self.safeguards.share_loads = writes.share_loads
        self._has_looked = False
        params = dict(model.named_parameters())
        tables = tables_with_max_norm(params, [model])
        self._averager.rule.expect_differences(tables)
        self._averager.rule.reunites = True
        self.safeguards.tables = {id(params[name]) for name in tables}
        state = self._averager.rule.state
        state.declare("safeguards", Value(self.safeguards, "saved", missing={}))
        self._averager.listeners.append(_LoadListener(self.safeguards))

    # What the safeguards need

    def trained(self) -> dict[str, Tensor]:
        model = self._model()
        names = {} if model is None else {id(it): name for name, it in model.named_parameters()}
        arenas = self._placement.arrangement or ()
        return {names.get(id(it), name): it for arena in arenas for name, it in arena.items()}

    def in_use(self, params: Sequence[Tensor]) -> list[Tensor]:
        return [local_of(param) for param in params]

    @property
    def arenas(self) -> Sequence[Arena]:
        return self._placement.arenas

    # What the training calls

    def __call__(self, training: object, calls: Calls) -> Calls:
        """The stage that runs the inner optimizer's steps under the safeguards."""

        def step(closure: Closure | None = None) -> Any:
            self._look()
            return self.safeguards.take_step(calls.step, closure)

        return replace(calls, step=step, begin=preceded(self._before_change, calls.begin))

    def _before_change(self) -> None:
        """Call it before training continues with other parameters. Collective."""
        if self._averager.rule.plan.setting.period and self._placement.begun:
            with (
                host_access(),
                self._averager.rule.switch.holding(),
                self.safeguards.changing(looks=True),
            ):
                self.safeguards.settle()
            self.safeguards.seek_pruned()
        self.safeguards.stop_watching()

    def count_step(
        self, arenas: Sequence[Arena], count: Callable[[], bool], *, is_due: bool
    ) -> bool:
        """Lets the averager count a step; returns whether the workers met. Collective then."""
        # The optimizer takes no step if this worker skips it or is out of data.
        if not self._has_looked:
            self._look()
        self._has_looked = False
        try:
            if not is_due:
                return count()
            self._protect(arenas)
            asks = not can_fail_by_nan(self._averager.rule)
            self.safeguards.meet(lambda: self._preserving(count, self._arriving()), asks=asks)
            return True
        finally:
            hand_back()
            self.safeguards.after_step()

    def flush(self, arenas: Sequence[Arena], flush: Callable[[], bool]) -> bool:
        """Collective."""
        if not self._averager.rule.plan.setting.period:
            return flush()
        self._protect(arenas)
        with self.safeguards.flushing(looks=not self._swaps_weights):
            self.safeguards.settle()
            flush()
        if self._swaps_weights:
            self.safeguards.stop_watching()
        return True

    def _look(self) -> None:
        self._has_looked = True
        if self.safeguards.is_watching:
            self.safeguards.before_step()
            self._write_detector.forget_harmless_load(lambda: self.safeguards.is_stale)
        else:
            self.safeguards.follow()

    def _protect(self, arenas: Sequence[Arena]) -> None:
        for arena in (*arenas, *self.arenas):
            assert isinstance(arena, Tensors)
            arena.protection = self.safeguards.protection

    def _preserving(self, work: Callable[[], object], arriving: Sequence[Tensor]) -> None:
        protection = self.safeguards.protection
        params = self.trained().values() if protection.pruned else ()
        resting = [local_of(param) for param in arriving if id(param) in protection.resting]
        pruned = [local_of(param) for param in params if id(param) in protection.pruned]
        with preserving(resting, pruned):
            work()

    def _arriving(self) -> list[Tensor]:
        """The parameters that get a result after this step, if any of all are resting."""
        averager, arrangement = self._averager, self._placement.arrangement
        if not (self.safeguards.protection.resting and arrangement):
            return []
        streams = averager.rule.arrays.streams
        indexes = averager.rule.plan.streaming.arriving(averager.step + 1)
        parts = (part for index in indexes for part in streams[index].fragment.parts)
        return [arrangement[part.index][name] for part in parts for name in part.names]


class _LoadListener(Listener):
    """Ends the watch of the weights when a state is loaded, without keeping the training alive."""

    def __init__(self, safeguards: Safeguards) -> None:
        self._safeguards = ref(safeguards)

    def after_load(self) -> None:
        if (safeguards := self._safeguards()) is not None:
            safeguards.stop_watching()
