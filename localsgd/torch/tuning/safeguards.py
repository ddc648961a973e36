"""``Safeguards``: protects a program from rounds, and rounds from the program.

``wrap`` and ``AutoSGD`` both have one. When a rank sees a large write to the weights, or that
rounds have no effect, its weights are stale, and ``tuning/restarts.py`` lets all ranks know. After
a write they start again from their mean. If rounds do not hold, they average gradients from then
on.

The safeguards never run the program's code, and only read numbers around the real step.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol
from weakref import proxy, ref

from torch import Tensor
from torch.optim import Optimizer

from localsgd.arrays import Arena
from localsgd.comm.support.log import log
from localsgd.comm.waiting import ADVICE
from localsgd.store import weakly
from localsgd.torch.device import all_finite, hand_back
from localsgd.torch.device.protection import Protection
from localsgd.torch.distributed import outside_modes
from localsgd.torch.inspection.optimizer_tensors import keeps_copy, params_in_order
from localsgd.torch.model import is_sharded, local_of
from localsgd.torch.options.optimizer_state import is_schedule_free
from localsgd.torch.tuning.causes import Cause, Causes
from localsgd.torch.tuning.collectives import Closure, CollectiveWatch, Step, is_of_torch
from localsgd.torch.tuning.deferral import Deferral
from localsgd.torch.tuning.first_worker import copy_first_worker
from localsgd.torch.tuning.observer import Observer
from localsgd.torch.tuning.untouched import Pruned, Resting
from localsgd.tuning.averager import AutoAverager
from localsgd.tuning.restarts import Restarts
from localsgd.tuning.setting import Setting
from localsgd.tuning.states import Event, State

# A worker that has skipped a step without saying so is now missed before the round.
ADVICE["pruned weights"] = ADVICE["round of fragment"]


class Guarded(Protocol):
    """The rounds of a model, as the safeguards need them."""

    def trained(self) -> Mapping[str, Tensor]:
        """The parameters to which rounds write, by the names that messages show."""

    def in_use(self, params: Sequence[Tensor]) -> Sequence[Tensor]:
        """For each of these, the plain tensor that the model uses now."""

    @property
    def arenas(self) -> Sequence[Arena]:
        """Those that the averager gets."""


class Safeguards:
    """Watches the steps and rounds of a training, and tells its ``Switch`` if rounds do harm.

    In each step, call ``before_step``, ``take_step``, ``meet`` if the averager is due, and
    ``after_step``.

    Attributes:
        protection: what rounds must leave as it is.
        restarts: runs whatever may end with a failed round.
        tables: the ids of the embeddings with ``max_norm``; set it before the first step.
        share_loads: gives all workers the weights that only some have loaded, before a restart.
    """

    def __init__(
        self,
        averager: AutoAverager,
        guarded: Guarded,
        optimizers: Sequence[Optimizer],
        *,
        has_levels: bool,
        repair: Callable[[], Sequence[Arena] | None] | None = None,
        outer: Sequence[Optimizer] = (),
    ) -> None:
        """Not collective. Make it before the first step.

        Args:
            has_levels: whether the ranks of a host average their gradients in local steps.
            repair: replaces weights that have NaN, and returns the arenas to make equal; None if
                no worker has finite weights. Without it, NaN is left to the averager's guard.
            outer: untested optimizers that call these, as a Lookahead does.
        """
        self._averager = averager
        self._guarded: Guarded = proxy(guarded)
        self._optimizers = optimizers
        self.tables: set[int] = set()
        self.share_loads: Callable[[], None] = lambda: None
        self._repair = None if repair is None else weakly(repair)
        self._repairs_nan = repair is not None
        self.restarts = Restarts(averager.rule, self, repairs_nan=self._repairs_nan)
        self._switch = averager.rule.switch
        self._switch.followers.append(weakly(self._follow_switch))
        self._switch.allows_local_steps = weakly(self._allows_local_steps)
        averager.rule.full_rate.sees_writes = weakly(self._sees_regular_writes)
        averager.rule.copy_optimizer = weakly(self.copy_first_worker)
        comm = averager.comm
        team = comm.topology.neighbours(comm.rank) if has_levels else comm.ranks_of(comm.rank)
        self._collectives = CollectiveWatch(optimizers, team)
        self._causes = Causes(comm, optimizers, self._collectives)
        # It is seen first in a step with equal gradients, in which it can do no harm.
        self._is_untested = averager.rule.plan.is_automatic and bool(averager.rule.trainee.untested)
        is_on_probation = self._is_untested or self._collectives.is_likely
        self._outer = [*map(ref, outer)]
        self.protection = Protection()
        self._messages: set[str] = set()
        # It exists only in local steps. Until then, whether the weights are known to be stale.
        self._observer: Observer | None = None
        self._was_stale = False
        self._earlier_writes: Mapping[str, Any] = {}
        self._deferral = Deferral()
        self._pruned = Pruned(averager)
        self._resting = Resting(optimizers)
        # The ids of parameters whose optimizer keeps a copy of the weights. A copy is most alike
        # after the first step, but may be made later, so it is sought before the first round, too,
        # and for an untested optimizer whenever the steps have doubled.
        self._copied: set[int] = set()
        self._sought_step = 0
        self._has_stepped = self._has_met = False
        plan = averager.rule.plan
        if is_on_probation and plan.given and plan.setting.period:
            plan.given = {max(1, step): setting for step, setting in plan.given.items()}
            averager.rule.start_period()
        if plan.chooser is not None:
            plan.chooser.guesses_gradients = is_on_probation

    # Each step; nothing here is collective

    @property
    def is_watching(self) -> bool:
        return self._observer is not None

    def follow(self) -> None:
        """Call it when a setting has begun, or other parameters are trained."""
        if self._averager.rule.plan.setting.period is None:
            return
        params = {name: it for name, it in self._guarded.trained().items() if local_of(it).numel()}
        if self._observer is not None and self._observer.watches(params):
            return
        if self._observer is not None:
            self.seek_pruned()
        self.stop_watching()
        if params:
            in_use = partial(Safeguards._in_use, proxy(self), [*params.values()])
            with outside_modes():
                self._observer = Observer(self._averager, params, in_use, self.tables)
                self._observer.history.load([*params], self._earlier_writes)
            self.protection.is_stale = self._observer.is_stale
            self.is_stale = self._was_stale

    def stop_watching(self) -> None:
        """Ignores writes until the next ``follow``; what was seen before still counts."""
        self._was_stale = self.is_stale
        self._earlier_writes = self._writes
        self._observer = self.protection.is_stale = None
        self.protection.resting = self.protection.pruned = ()

    def accept_writes(self) -> None:
        """Call it if the program restarts the rounds itself."""
        self.is_stale = False
        self.stop_watching()
        self.seek_pruned()

    def seek_pruned(self) -> None:
        """Lets the next meeting compare the workers' zeros."""
        self._pruned.seek_again()
        self.protection.pruned = ()

    def before_step(self) -> None:
        """Looks for writes, and gives the weights the results that skipped steps have left."""
        if self._observer is not None:
            self._observer.before_step(counts_nan=self._repairs_nan)
            self._resting.record_rates(self._averager.step)
        if not self._deferral.is_pending:
            return
        if self.is_stale:
            self._deferral.drop()
        elif self._observer is None:
            self._deferral.apply()
        else:
            with self._observer.changing(is_judged=True):
                self._deferral.apply()

    def take_step(self, step: Step, closure: Closure | None) -> Any:
        """Lets the optimizer take its step, and returns the result."""
        if self._averager.rule.trainee.synchronous:
            return step(closure)
        loss = self._collectives.run(step, closure)
        if not self._has_stepped:
            self._has_stepped = True
            self._seek_copies()
        return loss

    def after_step(self) -> None:
        """Call it after the step's meeting, if there is one."""
        if self._observer is not None:
            self._observer.after_step()
            if self._collectives.has_communicated:
                self.is_stale = True

    @contextmanager
    def deferring(self) -> Iterator[None]:
        """A block for a skipped step, whose changes to the weights wait for the next real one.

        The program may have changed them for a moment, as SAM does, and would erase a result.
        """
        with self._deferral.deferring([*map(local_of, self._guarded.trained().values())]):
            yield
        if self._observer is not None:
            self._observer.after_skip(has_written=self._deferral.has_written)

    @contextmanager
    def changing(self, *, looks: bool) -> Iterator[None]:
        """A block between steps in which the averager changes the weights, as in a flush."""
        if looks:
            self.before_step()
        if self._observer is None:
            yield
            return
        with self._observer.changing(is_judged=False):
            yield
            hand_back()

    @contextmanager
    def flushing(self, *, looks: bool) -> Iterator[None]:
        """A block that makes workers equal, so that none may keep values. Collective."""
        self.protection.resting = self.protection.pruned = ()
        with self.changing(looks=looks), self._pruned.keeping_common_zeros(self._guarded.trained()):
            yield

    @property
    def saved(self) -> dict[str, Any]:
        """What a checkpoint needs."""
        return {
            "is stale": self.is_stale,
            "communicates": self._collectives.has_communicated,
            "pruned": [*self._pruned.names],
            "pruned step": self._pruned.next_step,
            "last pauses": [*self._resting.last_pauses],
            "ended pauses": [*self._resting.ended_pauses],
            # As text, since torch's distributed checkpoints would mix the keys of all ranks.
            "writes": json.dumps(self._writes),
        }

    @saved.setter
    def saved(self, saved: Mapping[str, Any]) -> None:
        self.is_stale = saved.get("is stale", False)
        self._collectives.has_communicated |= saved.get("communicates", False)
        if saved.get("has fallen back"):  # in states of 0.5.0
            self._switch.report(Event.HARM)
        self._pruned.names = [*saved.get("pruned", ())]
        self._pruned.next_step = saved.get("pruned step", 0)
        self._resting.last_pauses = [*saved.get("last pauses", ())]
        self._resting.ended_pauses = [*saved.get("ended pauses", ())]
        self._earlier_writes = json.loads(saved.get("writes", "{}"))
        if self._observer is not None:
            self._observer.history.load([*self._observer.params], self._earlier_writes)

    @property
    def _writes(self) -> Mapping[str, Any]:
        """Waits for the device."""
        if self._observer is None:
            return self._earlier_writes
        return self._observer.history.save([*self._observer.params])

    @property
    def is_stale(self) -> bool:
        """Waits for the device."""
        return self._was_stale if self._observer is None else bool(self._observer.is_stale)

    @is_stale.setter
    def is_stale(self, is_stale: bool) -> None:
        self._was_stale = is_stale
        if self._observer is not None:
            self._observer.is_stale.fill_(is_stale)

    def _sees_regular_writes(self) -> bool | None:
        """None if rounds must restart first. Waits for the device."""
        if self.is_stale:
            return None
        return self._observer is not None and self._observer.history.is_habit

    def _in_use(self, params: Sequence[Tensor]) -> Sequence[Tensor]:
        return self._guarded.in_use(params)

    # Meetings of the workers; all of this is collective

    def _prepare_meeting(self) -> None:
        """Updates ``protection``."""
        if self._observer is None:
            return
        self.protection.pruned = self._pruned.among(self._observer.params, self._observer.sample)
        self.protection.resting = self._resting.params(
            self._averager.step, self._averager.rule.plan.period
        )
        if not self._has_met:
            self._has_met = True
            self._seek_copies()
        elif self._is_untested and self._averager.step >= 2 * self._sought_step:
            self._seek_copies()
        if self._is_untested and self._copied:
            self.is_stale = True
        self._observer.before_meeting(self._copied, self.protection.resting)

    def meet(self, count_step: Callable[[], object], *, asks: bool = False) -> None:
        """Counts a step after which the averager is due; see ``Restarts.meet``."""
        self._prepare_meeting()
        self.restarts.meet(count_step, asks=asks)

    def settle(self) -> None:
        """Applies running rounds, and recovers now if the next round would fail."""
        self.restarts.settle(partial(self._averager.rule.apply_all_now, self._guarded.arenas))

    def take_mean(self) -> bool:
        """Makes the workers equal; False if none has finite weights.

        Running rounds are dropped, since the program may have loaded other weights.
        """
        self._averager.rule.reset()
        self.share_loads()
        with outside_modes():
            arenas = self._guarded.arenas if self._repair is None else self._repair()
            if arenas is not None:
                self._averager.rule.phases.equalize(arenas)
        return arenas is not None

    def recover(self) -> None:
        """Continues from the workers' mean: with new rounds, or without if they do not hold."""
        averager = self._averager
        with averager.rule.stopwatch.paused():
            cause, is_false_alarm = self._causes.find(self._observer)
            cause = cause or self._unknown_ways()
            if not self.take_mean():
                self._switch.report(Event.ALL_NAN)
                return
            self.is_stale = False
            self.seek_pruned()
            if self._observer is not None:
                self._observer.check_all_rounds()
            if cause is not None and not self._switch.is_held:
                self._announce_fallback(cause, averager.step)
                averager.rule.fall_back()
                return
            is_write = cause is None and not is_false_alarm
            self.restarts.start_again(self._guarded.arenas, logs=is_write)
        if cause is not None:
            self._say_once(
                "lost", f"{cause.seen}, but the setting cannot change now. {cause.remedy}"
            )

    def has_finite_weights(self) -> bool:
        hand_back()
        return all_finite(map(local_of, self._guarded.trained().values()))

    # What the switch calls; all of this is collective

    def _follow_switch(self, before: Setting, after: Setting) -> None:
        if self._switch.state is State.LOCAL:
            # The anchor stays, so a write that was seen must still restart the rounds.
            self.seek_pruned()
        else:
            self.accept_writes()

    def _allows_local_steps(self, step: int) -> bool:
        cause = self._causes.communication() or self._unknown_ways()
        if cause is not None:
            self._announce_fallback(cause, step)
        return cause is None

    def _unknown_ways(self) -> Cause | None:
        """Unless local steps were given, an untested optimizer need not lose rounds first."""
        if not self._is_untested:
            return None
        self._seek_copies()
        has_shards = any(map(is_sharded, self._guarded.trained().values()))
        return self._causes.untested(
            self._averager.rule.trainee.untested,
            keeps_copy=bool(self._copied),
            has_shards=has_shards,
        )

    def _announce_fallback(self, cause: Cause, step: int) -> None:
        self._say_once(
            "fallback",
            f"{cause.seen}. So from step {step + 1} on, workers average their gradients "
            f"in every step. {cause.remedy}",
        )

    def copy_first_worker(self, gives: bool) -> None:
        """Gives all workers the weights and optimizer state of the first that ``gives``."""
        hand_back()
        copy_first_worker(
            self._with_outer,
            self._guarded.in_use([*self._guarded.trained().values()]),
            self._averager.comm,
            gives=gives,
            communicates=self._collectives.has_communicated,
        )

    @property
    def _with_outer(self) -> list[Optimizer]:
        outer = [optimizer for reference in self._outer if (optimizer := reference()) is not None]
        return [*self._optimizers, *outer]

    def _seek_copies(self) -> None:
        """Rounds also average the second weights of a schedule-free optimizer."""
        self._sought_step = self._averager.step
        for optimizer in self._with_outer if self._is_untested else self._optimizers:
            if not (is_of_torch(optimizer) or is_schedule_free(optimizer)) and keeps_copy(
                optimizer
            ):
                self._copied.update(map(id, params_in_order(optimizer)))

    def _say_once(self, topic: str, message: str) -> None:
        comm = self._averager.comm
        if topic not in self._messages and comm.rank == comm.part == 0:
            log.warning(message)
        self._messages.add(topic)
