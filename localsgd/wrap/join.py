"""``Joining``: DDP's ``join()``, in which ranks take different numbers of steps.

In synchronous steps it is torch's own. In local steps each rank keeps its gradients, and one that
is out of data only takes part in rounds. The setting stays once a rank is out of data.

The program can replace its optimizer inside ``join()`` while all ranks have data. Later, a new
optimizer is an error in local steps.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join

from localsgd.comm.support.patches import Feature
from localsgd.wrap.features import DDP, JOIN
from localsgd.wrap.replica import Wrappers
from localsgd.wrap.training import Training

_LABEL = "the next step in join()"

UNEVEN_INPUTS = Feature(
    "wrap: DDP's join()",
    lost="a program that uses join() sends all gradients",
    overrides={JOIN: ["_get_num_nonjoined_procs"]},
    needs={JOIN: ["_set_joinable_configs"]},
    attributes={
        JOIN: ["_enable", "_device", "_joinables", "_throw_on_early_termination"],
        DDP: ["_divide_by_initial_world_size"],
    },
)


class Joining:
    """Follows one ``Join`` of a single wrapper, by its private attributes.

    Attributes:
        has_missed_optimizer: whether a new one has stepped after a rank was out of data. After
            ``leave`` it is the same on all ranks.
    """

    def __init__(self, join: Any, replica: Wrappers, training: Training) -> None:
        """Collective."""
        self._join = join
        self.has_missed_optimizer = False
        join._get_num_nonjoined_procs = self._count_ranks_with_data
        self.continue_with(replica, training)

    def continue_with(self, replica: Wrappers, training: Training) -> None:
        """Follows this training from now on. Collective."""
        self._replica = replica
        self._training = training
        replica.joining = self
        replica.follow(training.setting)
        # In a pass, ranks without data would be waiting for its gradients.
        training.look_ahead()
        training.rounds.prepare(None)

    def admits_optimizer(self) -> bool:
        """Whether all ranks are there to start a training with a new optimizer. Collective.

        Raises:
            RuntimeError: if they are not, and the optimizer would take local steps without rounds.
        """
        if not self.has_missed_optimizer and self.all_have_data(self._training.averager.step + 1):
            return True
        if self._training.setting.period:
            raise RuntimeError(
                "in local steps, a new optimizer inside join() needs all ranks, but one is out of "
                "data: make the optimizer between two join() blocks, or pass --settings {}"
            )
        self.has_missed_optimizer = True
        return False

    def follow(self, *, is_local: bool) -> None:
        self._join._enable = not is_local
        self._join._set_joinable_configs()
        self._training.averager.rule.allow_uneven(is_local)

    def all_have_data(self, step: int) -> bool:
        comm = self._replica.comm
        if not self._join._enable:
            return None not in comm.collect(step, label=_LABEL)
        # Ranks without data are counting those with data. They ignore a negative number.
        count = torch.full((1,), -1.0, device=self._join._device)
        dist.all_reduce(count, group=self._replica.group)
        return count.item() == -comm.size

    def leave(self, leave_join: Callable[[], None], *, has_failed: bool) -> None:
        """Takes part in what the others do until all are out of data. Collective."""
        training, comm, is_local = self._training, self._replica.comm, not self._join._enable
        try:
            leave_join()
            if has_failed:
                return
            training.averager.rule.switch.hold()
            if is_local:
                self._take_part_in_rounds()
            own = training.averager.step, self.has_missed_optimizer
            steps, have_missed = zip(*comm.collect(own, label="the end of join()"), strict=True)
            training.set_step(max(steps))
            self.has_missed_optimizer = any(have_missed)
            if is_local:
                training.rounds.flush()
                training.figures.merged_step = training.figures.steps
        finally:
            del self._join._get_num_nonjoined_procs
            training.averager.rule.allow_uneven(False)
            training.averager.rule.switch.release()
            self._replica.joining = None
        self._replica.follow(training.setting)

    def _take_part_in_rounds(self) -> None:
        training, comm = self._training, self._replica.comm
        training.averager.counting.sit_out()
        while step := max(it or 0 for it in comm.collect(None, label=_LABEL)):
            training.set_step(step - 1)
            rounds = training.rounds
            count_step = partial(training.averager.average_parameters, rounds.arenas, rounds.along)
            rounds.safeguards.meet(count_step)
            training.rounds.safeguards.after_step()

    def _count_ranks_with_data(self) -> Any:
        while (count := Join._get_num_nonjoined_procs(self._join)) < 0:  # type: ignore[no-untyped-call]
            pass
        return count


def joined_objects(join: Any) -> list[Any]:
    """The objects for which ranks without data must stand in; none if they just stop."""
    if join._throw_on_early_termination:
        # All ranks have data, and a reducer for one host must not divide by their number.
        join._joinables[0]._divide_by_initial_world_size = True
        return []
    return join._joinables if join._enable else []
