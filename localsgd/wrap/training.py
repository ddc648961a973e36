"""``Training``: what happens around ``optimizer.step()``.

It times steps, asks the chooser, and runs rounds. Gradients are the business of its ``Replica``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import Any, Protocol

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from localsgd.auto import AutoAverager, SecondMoments, Setting
from localsgd.auto.inner import trainee_of, value_bytes_of
from localsgd.comm import Communicator, MismatchError, RankFailure
from localsgd.comm.errors import name_ranks
from localsgd.torch.device import is_capturing
from localsgd.torch.device.timing import DeviceTasks, time_by_device
from localsgd.torch.training.collectives import Closure, Step
from localsgd.torch.training.local_step import check_not_captured
from localsgd.torch.training.scales import Scales
from localsgd.torch.training.skips import Skips
from localsgd.wrap import ranks
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import Optimizers
from localsgd.wrap.report import OWN_DECISIONS, Report
from localsgd.wrap.resuming import copy_training, states_of
from localsgd.wrap.rounds import Rounds

_FIRST_RATE_STEPS, _RATE_STEPS = (64, 128), 256
_STEPS_AHEAD = 32


class Replica(Protocol):
    """This rank's model, and the library that averages its gradients.

    Attributes:
        params: the tensors that workers share, by name, as the optimizers have them.
        comm, group: the ranks that have these tensors.
        has_levels: whether those of a host still average their gradients in local steps.
    """

    params: Mapping[str, Tensor]
    comm: Communicator
    group: dist.ProcessGroup
    has_levels: bool

    @property
    def is_joined(self) -> bool:
        """Whether ranks may take different numbers of steps."""

    def follow(self, setting: Setting) -> None:
        """Averages the gradients of all further passes as this setting says. Collective."""

    def in_use(self, params: Sequence[Tensor]) -> Sequence[Tensor]:
        """For each of these parameters, the plain tensor from which the model now gets it."""

    def local_device_bytes(self) -> int:
        """By how much local steps raise the need for memory on the device, without their rounds."""

    def buffers(self, *, with_statistics: bool = False) -> Mapping[str, Tensor]:
        """The buffers that all workers should have from the first."""

    def all_have_data(self, step: int) -> bool:
        """Called before workers meet after a step; False if some have left their loop."""


class Training:
    """The steps of optimizers that train one replica.

    Attributes:
        setting: the one that the replica follows.
        is_step_due: whether the model was used since the last counted step. Under DDP a step does
            not communicate, so others may be those of a single rank.
        has_unused_gradients: whether those of a pass have been neither used nor discarded.
        is_replayed: whether passes are replays of a graph, which nothing here can see or change.
    """

    def __init__(
        self,
        replica: Replica,
        optimizers: Sequence[Optimizer],
        options: Mapping[str, Any],
        report: Report,
        scales: Scales,
    ) -> None:
        """Collective; ``options`` are those of ``AutoSGD``."""
        self._replica, self._scales, comm = replica, scales, replica.comm
        self.params, self.optimizers = {*replica.params.values()}, tuple(optimizers)
        self._inner = inner = Optimizers(optimizers, self.params)
        trainee = replace(
            trainee_of(optimizers, may_take_turns=True),
            value_bytes=min(comm.within(value_bytes_of(inner))),
            has_levels=replica.has_levels,
            has_mixed_groups=inner.has_mixed_groups,
        )
        # Shards have no whole rows and columns.
        moments = SecondMoments(inner) if len(comm.ranks_of(0)) == 1 else None
        self.averager = AutoAverager(comm, trainee, moments=moments, **options)
        self.averager.arguments, self.averager.begins_late = "optimizer, model=model", True
        self.rounds, self._plan = Rounds(self.averager, replica, inner), self.averager.plan
        self.device = next(iter(replica.params.values())).device
        time_by_device(comm, replica.params.values())
        if (chooser := self._plan.chooser) is not None:
            chooser.expect(self.averager.engine.trained.of(self.rounds.arenas))
            chooser.prober.along = self.rounds.along
            chooser.prober.devices = DeviceTasks(comm, inner, group=replica.group)
        self.figures = report.add(comm)
        self._report = report
        self._skips = Skips()
        self.has_unused_gradients = False
        self.is_step_due = self.is_replayed = self._is_scaled = False
        self.setting = self.figures.setting = self._plan.setting
        self._is_resumed = any(comm.collect_ranks(bool(states_of(optimizers, replica.params))))
        self._was_local = self.setting.period is not None
        # With these rounds, the averager is not due before this step.
        self._quiet = self._plan.streaming, 0
        replica.follow(self.setting)

    def look_ahead(self, computed_s: float = 0.0, forward_passes: int = 0) -> None:
        """Call it before gradients are averaged; collective in the first two steps.

        Args:
            computed_s: how long the current step had taken before this training was made.
            forward_passes: those of this step, if the last backward pass is still to come.
        """
        if (chooser := self._plan.chooser) is not None and chooser.looks_ahead:
            # A backward pass takes about as long as two forward passes.
            factor = 3 * forward_passes / (3 * forward_passes - 2) if forward_passes else 1.0
            chooser.describe_step(computed_s, factor=factor)
            self.averager.before_gradients(lambda work: work())
            if self._plan.setting != self.setting:
                self.rounds.has_begun = False
                self._follow()

    def step(
        self,
        optimizer: Optimizer | None,
        step: Step | None,
        closure: Closure | None = None,
        *,
        is_scaled: bool = False,
    ) -> Any:
        """Takes a step of one optimizer. Only the first after a pass is counted.

        Args:
            step: takes it; None if a ``GradScaler`` skips it on this rank.
            is_scaled: whether a ``GradScaler`` is the caller.
        """
        rounds, figures, last_steps = self.rounds, self.figures, self._inner.last_steps
        if self.is_replayed and optimizer is not None and step is not None:
            if self._plan.keeps_equal and is_capturing(self.device):
                return step(None)
            check_not_captured(optimizer)
            self.is_step_due |= last_steps.get(optimizer, figures.steps) == figures.steps
        counts, loss, self._is_scaled = self.is_step_due or closure is not None, None, is_scaled

        def own_closure() -> Any:
            """It may freeze parameters, or lead to the first setting."""
            assert closure is not None
            with self.averager.unadjusted():
                loss = closure()
            rounds.prepare(optimizer)
            return loss

        rounds.safeguards.before_step()
        if counts and (not rounds.has_begun or (self.setting.period and closure is None)):
            self._communicate(rounds.prepare, optimizer)
        is_first = counts and not figures.steps and not self._replica.is_joined
        if is_first and not self.setting.period and self._scales.differ(self.averager.comm):
            say_once("the ranks' GradScalers differ, so they skip a step and take the least scale")
            self._scales.make_equal(self.averager.comm, in_step=is_scaled)
            step = None if is_scaled else step
        if step is not None and not self._was_local:
            self.averager.record_rates(self._inner)
            loss = rounds.safeguards.take_step(step, closure and own_closure)
        elif step is not None:
            with self.averager.adjusting(self._inner):
                loss = rounds.safeguards.take_step(step, closure and own_closure)
        if counts:
            self._communicate(self._count, optimizer)
            self._skips.record_step()
        rounds.safeguards.after_step()
        if optimizer is not None:
            last_steps[optimizer] = figures.steps
        return loss

    def discard(self) -> None:
        """Call it before gradients are cleared that no step has used.

        Unlike ``AutoSGD``, it cannot ask whether the others discard theirs, too: they may be
        waiting in a collective of the program. If they do, all count a step.
        """
        self.has_unused_gradients = False
        took_last_step = self._report.last_stepper is self._skips
        is_skipped = self._skips.record_discard(self.params, took_last_step=took_last_step)
        if not (is_skipped and self.is_step_due):
            return
        rounds = self.rounds
        may_write = not self._plan.keeps_equal and (self.averager.is_due() or not rounds.has_begun)
        self._is_scaled = False
        # The program expects the weights to change only in a step.
        with rounds.safeguards.deferring() if may_write else nullcontext():
            if self.setting.period or not rounds.has_begun:
                self._communicate(rounds.prepare, None)
            self._communicate(self._count, None)
        self._skips.record_step(is_skipped=True)

    def set_step(self, step: int) -> None:
        """Counts the steps that others have taken while this rank had no data."""
        self.averager.step = self.figures.steps = step
        self._quiet = self._plan.streaming, 0

    def end(self) -> None:
        """Leaves equal workers to the next training of these parameters. Collective."""
        if self.setting.period:
            self.rounds.take_mean()
            self._scales.make_equal(self.averager.comm, in_step=True)
            self.figures.merged_step = self.figures.steps
        self.setting = Setting()

    def _count(self, optimizer: Optimizer | None) -> None:
        averager, plan, step = self.averager, self._plan, self.figures.steps + 1
        is_due = False
        if plan.streaming is not self._quiet[0] or step >= self._quiet[1]:
            # After a pass this code has left the processor's caches, so many steps cost as one.
            ahead = range(step, step + _STEPS_AHEAD)
            due = next((it for it in ahead if averager.group_due(it) is not None), ahead.stop)
            self._quiet, is_due = (plan.streaming, due), due == step
        if is_due:
            is_complete = self._replica.all_have_data(step)
            has_fallen_back = self.rounds.safeguards.has_fallen_back
            plan.is_fixed = self.is_replayed or has_fallen_back or not is_complete
            is_due = is_complete or self.setting.period is not None
        if is_due:
            if not self.setting.period:
                self.rounds.prepare(optimizer)
            # Hosts that resume from local steps have different states, which only rounds can bear.
            is_chosen = plan.chooser.has_chosen if plan.chooser else not plan.given
            if self._is_resumed and plan.keeps_equal and is_chosen:
                self._is_resumed = False
                with averager.stopwatch.paused():
                    copy_training(self.optimizers, self._replica.params, averager.comm)
            self.rounds.meet()
            self._follow()
            # In join() a rank may have no next step.
            if self._replica.is_joined:
                self.rounds.prepare(optimizer)
        else:
            averager.count_step()
        compares = step in _FIRST_RATE_STEPS or not step % _RATE_STEPS
        if compares and self.setting.period and not averager.uneven:
            ranks.compare_rates(self.optimizers, averager.comm)
        self.figures.steps, self.is_step_due = step, False
        self.has_unused_gradients = False
        self._report.last_stepper = self._skips

    def _follow(self) -> None:
        before, self.setting = self.setting, self._plan.setting
        self.figures.setting = self.setting
        self.figures.merged_step = self._plan.streaming.warmup_steps
        if self.setting != before:
            self._was_local = self._plan.was_local
            if before.period and not self.setting.period:
                self._scales.make_equal(self.averager.comm, in_step=self._is_scaled)
            with self.averager.stopwatch.preparing():
                self._replica.follow(self.setting)

    def _communicate(
        self, work: Callable[[Optimizer | None], None], optimizer: Optimizer | None
    ) -> None:
        """Explains the errors of work in which ranks may meet."""
        figures = self.figures
        figures.is_in_round = True
        try:
            work(optimizer)
        except MismatchError as error:
            if not self.setting.period:
                raise
            raise RuntimeError(f"{error}. {OWN_DECISIONS}") from error
        except RankFailure as error:
            if not self.setting.period:
                raise
            lost = name_ranks(error.ranks) if error.ranks else "another rank"
            raise RuntimeError(
                f"{lost} does not answer: it was killed or cut off, or has left the loop. "
                f"{OWN_DECISIONS}"
            ) from error
        finally:
            figures.is_in_round, figures.end_s = False, time.monotonic()
