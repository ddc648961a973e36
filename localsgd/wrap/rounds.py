"""``Rounds``: runs the averager on the program's tensors, and protects what the program does.

After NaN, or a large write to the weights, the next round fails on all ranks. They then take the
mean of the finite models, and start again from it without outer momentum.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from torch.optim import Optimizer

from localsgd.auto import AutoAverager
from localsgd.checks import digest_of
from localsgd.comm import NotFiniteError, same_part
from localsgd.comm.errors import name_ranks
from localsgd.comm.log import log
from localsgd.engine import Companion
from localsgd.torch.arrays import local_of
from localsgd.torch.arrays.places import tied_tensors
from localsgd.torch.comm import outside_modes
from localsgd.torch.device import all_finite, to_host
from localsgd.torch.device.writes import WriteWatch
from localsgd.torch.training.state import is_schedule_free, reset_state
from localsgd.wrap.companions import CopiedBuffers, ScheduleFreeState
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import Optimizers, params_of
from localsgd.wrap.ranks import connected, copy_differing, host_group
from localsgd.wrap.weights import Copying, Protection, weights_of

if TYPE_CHECKING:
    from localsgd.wrap.training import Replica

# A matrix is pruned if all workers have the same zeros in it, at least this share.
_PRUNED_SHARE = 1 / 16
# Workers compare their zeros again after this many steps, if they have found any.
_PRUNED_STEPS = 64


class Rounds:
    """Takes no memory before the first local setting.

    Attributes:
        arenas: all parameters of the replica, also the frozen ones.
        along: what else rounds carry.
        watch: must see every local step; None in synchronous steps.
    """

    def __init__(self, averager: AutoAverager, replica: Replica, optimizers: Optimizers) -> None:
        self._averager, self._replica, self._optimizers = averager, replica, optimizers
        self._params = {name: tied[0] for name, tied in tied_tensors(replica.params).items()}
        self._protection, plan = Protection(), averager.plan
        device = next(iter(self._params.values())).device
        copying = Copying(
            overlaps=lambda: plan.setting.delay > 0,
            divides=lambda: replica.has_levels and not replica.is_joined,
            host_group=lambda: connected(host_group(replica.group), device),
        )
        self.arenas = weights_of(self._params, averager.comm, self._protection, copying)
        self.along: list[Companion] = []
        for optimizer in filter(is_schedule_free, optimizers.optimizers):
            own = filter(params_of(optimizer).__contains__, self._params.values())
            self.along.append(ScheduleFreeState(optimizer, [*own]))
        if replica.buffers():
            self.along.append(CopiedBuffers(replica.buffers))
        self.watch: WriteWatch | None = None
        self._watched, self._trained = list[str](), optimizers.trained(None, 0)
        averager.engine.trained.frozen = self._frozen
        # The step from which zeros are compared again; None for never.
        self._pruned_step: int | None = None
        self.has_begun = self._has_restarted = self._lacks_finite_model = False

    def prepare(self, optimizer: Optimizer | None) -> None:
        """Call it before a step changes the weights. Collective if others are frozen now."""
        averager = self._averager
        trained = self._optimizers.trained(optimizer, averager.step)
        if self.has_begun and trained == self._trained:
            return
        self._trained = trained
        if not self.has_begun or averager.plan.keeps_equal or self._lacks_finite_model:
            averager.engine.trained.frozen = self._frozen
            if not self.has_begun:
                self._begin()
        elif self._frozen != averager.engine.trained.frozen:
            self._guarded(partial(averager.land, self.arenas), averager.step)
            is_stale = bool(self._protection.is_stale)
            if any(averager.comm.collect_ranks(is_stale, label="other frozen parameters")):
                self._restart()
            change = partial(averager.continue_with, self.arenas, frozen=self._frozen)
            self._guarded(change, averager.step)
            self._follow()

    def meet(self) -> None:
        """Counts a step after which the averager is due. Collective."""
        averager, setting = self._averager, self._averager.plan.setting
        if self._lacks_finite_model:
            averager.count_step()
            self._restart()
            return
        if self.watch is not None:
            moving = self._optimizers.moving()
            self._protection.resting = {n for n, it in self._params.items() if id(it) not in moving}
            if self._pruned_step is not None and averager.step >= self._pruned_step:
                self._find_pruned(self.watch)
        along = self.along if setting.period else ()
        self._guarded(partial(averager.average_parameters, self.arenas, along), averager.step + 1)
        if averager.plan.setting != setting:
            # The next step begins the new setting, after the program's own writes to the weights.
            self.has_begun, self.watch = False, None

    def flush(self) -> None:
        """Gives all workers their mean. Collective."""
        if self.watch is not None:
            self.watch.before_step()
        self._protection.resting = ()
        self._guarded(partial(self._averager.flush, self.arenas, self.along), self._averager.step)
        if self.watch is not None:
            self.watch.after_step()

    @outside_modes()
    def end(self) -> bool:
        """Gives all workers the mean of the finite models, if there are any. Collective.

        Running rounds are dropped, since the program may have loaded other weights.
        """
        averager, comm = self._averager, self._averager.comm
        averager.reset()
        frozen = {*averager.engine.trained.frozen}
        trained = {name: it for name, it in self._params.items() if name not in frozen}
        arenas = weights_of(trained, comm)
        is_finite = all(comm.within(all_finite(map(local_of, trained.values()))))
        found = comm.collect_ranks(is_finite, label="finite weights")
        if not any(found):
            say_once("all ranks have NaN or infinity in their weights, so rounds pause")
            return False
        if all(found):
            averager.equalize(arenas)
            return True
        affected = name_ranks([rank for rank, it in enumerate(found) if not it])
        say_once(
            f"the weights of {affected} had NaN or infinity, and were replaced by those of the "
            "others. The state of their optimizer starts again"
        )
        for arena in arenas:
            arena.average(comm, weight=float(is_finite), label="the finite weights")
        copy_differing(self._replica.buffers(with_statistics=True), comm, gives=is_finite)
        for optimizer in () if is_finite else self._optimizers.optimizers:
            reset_state(optimizer)
        return True

    @property
    def _frozen(self) -> list[str]:
        return sorted(name for name, it in self._params.items() if id(it) not in self._trained)

    def _begin(self) -> None:
        self.has_begun = True
        self._follow()
        self._guarded(partial(self._averager.begin, self.arenas), self._averager.step)

    def _guarded(self, work: Callable[[], object], step_after: int) -> None:
        try:
            work()
        except NotFiniteError:
            self._averager.step = step_after
            self._restart()

    def _restart(self) -> None:
        averager = self._averager
        with averager.stopwatch.paused():
            self._lacks_finite_model = not self.end()
            if self._lacks_finite_model:
                return
            self._protection.pruned, self._pruned_step = (), averager.step
            if self.watch is not None:
                self.watch.forget()
            averager.restart(self.arenas)
        if not self._has_restarted and averager.comm.rank == averager.comm.part == 0:
            log.info(
                f"after step {averager.step}, rounds start again from the mean of the workers, "
                "since weights had NaN or were changed outside of optimizer.step(). Each such "
                "restart may send the whole model"
            )
        self._has_restarted = True

    @outside_modes()
    def _follow(self) -> None:
        """Follows a new setting, or other frozen parameters."""
        params = {n: local_of(it) for n, it in self._params.items() if id(it) in self._trained}
        watched, protection = [name for name, it in params.items() if it.numel()], self._protection
        if not (self._averager.plan.setting.period and watched):
            self.watch = None
        elif self.watch is None or watched != self._watched:
            self.watch = WriteWatch([params[name] for name in watched])
        self._watched, self._pruned_step = watched, self._averager.step
        protection.resting = protection.pruned = ()
        protection.is_stale = None if self.watch is None else self.watch.is_written

    def _find_pruned(self, watch: WriteWatch) -> None:
        """Protects zeros from the codecs that have none. Collective with these."""
        self._pruned_step = None
        if self._averager.plan.setting.bits not in (1, 2):
            return
        zeros = to_host([watch.sample])[0].numpy() == 0
        is_flat = all(self._params[name].dim() == 1 for name in self._watched)
        own = {
            name: digest_of(row)[:8]
            for name, row in zip(self._watched, zeros, strict=True)
            if (self._params[name].dim() > 1 or is_flat) and _PRUNED_SHARE <= row.mean() < 1
        }
        comm = same_part(self._averager.comm)
        found = comm.collect(own, label="pruned weights")
        self._protection.pruned = {n for n in own if all(it.get(n) == own[n] for it in found)}
        if self._protection.pruned:
            self._pruned_step = self._averager.step + _PRUNED_STEPS
