"""``Rounds``: runs the averager on the program's tensors, under the safeguards.

Only under ``wrap`` is NaN no error: the workers continue from the mean of their finite models.

The tensors are passed as ``Tensors`` without a copy on the host, so fragments copy directly. The
ranks of a host have equal weights, so compressed rounds are divided: each rank copies, encodes and
updates only its parts, and broadcasts the result to the other devices of its host.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from torch import Tensor
from torch.optim import Optimizer

from localsgd.arrays import Arena
from localsgd.comm.errors import NotFiniteError, name_ranks
from localsgd.core.companions import Companion
from localsgd.torch.device import all_finite
from localsgd.torch.device.room import require_room
from localsgd.torch.device.tensors import Copying
from localsgd.torch.model import local_of
from localsgd.torch.model.places import tied_tensors
from localsgd.torch.options.optimizer_state import is_schedule_free, reset_state
from localsgd.torch.tuning.copies import copy_differing
from localsgd.torch.tuning.safeguards import Safeguards
from localsgd.tuning.averager import AutoAverager
from localsgd.tuning.forecast import fewest_bits
from localsgd.tuning.states import State
from localsgd.wrap.companions import CopiedBuffers, ScheduleFreeState
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import Optimizers, params_of
from localsgd.wrap.ranks import connected, host_group
from localsgd.wrap.weights import weights_of

if TYPE_CHECKING:
    from localsgd.wrap.training import Replica


def keep_rounds_on_device(averager: AutoAverager, replica: Replica) -> None:
    """For ``--outer-on-device``; raises MemoryError if the arrays of rounds do not fit."""
    comm = averager.comm
    hosts = len(comm.topology.hosts)
    require_room(
        [local_of(param) for param in replica.params.values() if param.requires_grad],
        hosts,
        is_direct=fewest_bits(hosts) == 1,
        ranks=len(comm.topology.neighbours(comm.rank)),
    )
    averager.rule.rounds.on_device = True


class Rounds:
    """The rounds of a wrapped training; they take memory only during local steps.

    Attributes:
        arenas: all parameters of the replica, also the frozen ones.
        along: what else rounds carry.
        safeguards: must see every step.
    """

    # Whether any training of this job has taken a step. From then on, a program may repair NaN.
    _has_stepped = False

    def __init__(
        self,
        averager: AutoAverager,
        replica: Replica,
        optimizers: Optimizers,
        outer: Sequence[Optimizer],
    ) -> None:
        """``outer`` are untested optimizers that call these."""
        self._averager = averager
        self._replica = replica
        self._optimizers = optimizers
        self._params = {name: tied[0] for name, tied in tied_tensors(replica.params).items()}
        self.safeguards = Safeguards(
            averager,
            self,
            optimizers.optimizers,
            has_levels=replica.has_levels,
            repair=self._repair,
            outer=outer,
        )
        plan = averager.rule.plan
        device = next(iter(self._params.values())).device
        copying = Copying(
            overlaps=lambda: plan.setting.delay > 0,
            divides=lambda: replica.has_levels and not replica.is_joined,
            host_group=lambda: connected(host_group(replica.group, device), device),
            local_device_bytes=replica.local_device_bytes,
        )
        self.arenas = weights_of(self._params, averager.comm, self.safeguards.protection, copying)
        self.along: list[Companion] = []
        for optimizer in filter(is_schedule_free, optimizers.optimizers):
            own = filter(params_of(optimizer).__contains__, self._params.values())
            self.along.append(ScheduleFreeState(optimizer, [*own]))
        if replica.buffers():
            self.along.append(CopiedBuffers(replica.buffers))
        self._trained = optimizers.trained(None, 0)
        averager.rule.trained.frozen = self._frozen
        self._begins_spoiled = not any(self._are_finite(self.trained())) and not Rounds._has_stepped

    def prepare(self, optimizer: Optimizer | None) -> None:
        """Call it before a step changes the weights.

        Collective if the setting has not begun, or other parameters are frozen now.
        """
        averager = self._averager
        safeguards = self.safeguards
        if self._begins_spoiled:
            self._refuse_nan(optimizer)
        trained = self._optimizers.trained(optimizer, averager.step)
        if averager.rule.begun and trained == self._trained:
            return
        Rounds._has_stepped = True
        self._trained = trained
        of_engine = averager.rule.trained
        begin = averager.rule.begin_from_mean
        with averager.rule.switch.holding():
            if averager.rule.switch.state is State.PAUSED or (
                averager.rule.begun and averager.rule.plan.keeps_equal
            ):
                of_engine.frozen = self._frozen
            elif not averager.rule.begun:
                of_engine.frozen = self._frozen
                safeguards.follow()
                safeguards.restarts.run(partial(begin, self.arenas))
            elif self._frozen != of_engine.frozen:
                safeguards.settle()
                if averager.rule.begun:
                    change = partial(of_engine.continue_with, self.arenas, self._frozen, begin)
                    safeguards.restarts.run(partial(change, by_name=True))
                safeguards.follow()

    def flush(self) -> None:
        """Gives all workers their mean. Collective."""
        if self._averager.rule.switch.state is State.PAUSED:
            self.safeguards.take_mean()
            return
        with self.safeguards.flushing(looks=True):
            self.safeguards.restarts.run(partial(self._averager.flush, self.arenas, self.along))

    def trained(self) -> dict[str, Tensor]:
        """The parameters that are not frozen, by the names that messages show."""
        return {
            name.removeprefix("0/").replace("/", "."): param
            for name, param in self._params.items()
            if id(param) in self._trained
        }

    def in_use(self, params: Sequence[Tensor]) -> Sequence[Tensor]:
        return self._replica.in_use(params)

    def _are_finite(self, params: Mapping[str, Tensor]) -> list[bool]:
        """For each rank, whether its worker has only finite values in these. Collective."""
        comm = self._averager.comm
        is_finite = all(comm.within(all_finite(map(local_of, params.values()))))
        return comm.collect_ranks(is_finite, label="finite weights")

    def _refuse_nan(self, optimizer: Optimizer | None) -> None:
        """Raises NotFiniteError if the first step trains NaN; an unused parameter may have it."""
        # A step that is skipped may have no gradients yet.
        self._begins_spoiled = optimizer is None
        for name, param in self.trained().items():
            tensors = [param, param.grad]
            if all(tensor is not None and local_of(tensor).isnan().any() for tensor in tensors):
                raise NotFiniteError(
                    f"the job's first step begins with NaN in {name}, and no host has finite "
                    "weights: resume from an earlier checkpoint",
                    [(1, 0)] * self._averager.comm.size,
                )

    def _repair(self) -> Sequence[Arena] | None:
        """If only some workers have NaN, gives all the mean of the others. Collective.

        Returns:
            The arenas that may still differ; None if all workers have NaN.
        """
        averager = self._averager
        comm = averager.comm
        frozen = {*averager.rule.trained.frozen}
        trained = {name: it for name, it in self._params.items() if name not in frozen}
        arenas = weights_of(trained, comm)
        are_finite = self._are_finite(trained)
        is_finite = are_finite[comm.ranks_of(comm.rank)[comm.part]]
        if not any(are_finite):
            say_once("all ranks have NaN or infinity in their weights, so rounds pause")
            return None
        if all(are_finite):
            return arenas
        affected = name_ranks([rank for rank, finite in enumerate(are_finite) if not finite])
        say_once(
            f"the weights of {affected} had NaN or infinity, and were replaced by those of the "
            "others. The state of their optimizer starts again"
        )
        for arena in arenas:
            arena.average(comm, weight=float(is_finite), label="the finite weights")
        copy_differing(self._replica.buffers(with_statistics=True), comm, gives=is_finite)
        for optimizer in () if is_finite else self._optimizers.optimizers:
            reset_state(optimizer)
        return ()

    @property
    def _frozen(self) -> list[str]:
        return sorted(name for name, it in self._params.items() if id(it) not in self._trained)
