"""Periodic and hierarchical averaging, with the interface of torch.

Source: torch.distributed.algorithms.model_averaging (PyTorch 2.13): names, arguments, steps.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import torch.distributed as dist
from torch.distributed.algorithms.model_averaging import averagers, hierarchical_model_averager

from localsgd import averagers as core
from localsgd.averagers import GroupSize
from localsgd.comm import Communicator
from localsgd.core.companions import Companion
from localsgd.core.replaced_schedule import ReplacedSchedule
from localsgd.core.schedules import post_local
from localsgd.torch.adapting import CoreAverager
from localsgd.torch.distributed import ProcessGroup, communicator, either
from localsgd.torch.distributed.groups import as_torch_world
from localsgd.torch.selecting import Params

# This rank's groups for each division of the ranks. torch keeps a group's threads and sockets until
# it is destroyed, so later hierarchies reuse these.
_TORCH_GROUPS: WeakValueDictionary[object, dist.ProcessGroup] = WeakValueDictionary()
# The averager that has each of them. Two never share one, since a program may destroy it.
_OWNERS: WeakValueDictionary[tuple[object, int], CoreAverager] = WeakValueDictionary()


@averagers.PeriodicModelAverager.register
class PeriodicModelAverager(CoreAverager):
    """Averages the parameters every ``period`` steps after a warm-up.

    Rounds follow steps w+1, w+1+p, w+1+2p, …, with w the warm-up steps and p the period.

    >>> import torch
    >>> from localsgd.torch import PeriodicModelAverager
    >>> model = torch.nn.Linear(2, 1)
    >>> averager = PeriodicModelAverager(period=4)
    >>> [step for step in range(1, 10) if averager.average_parameters(model.parameters())]
    [1, 5, 9]

    Attributes:
        period: steps per round; may be set.
        warmup_steps: steps before the first round; may be set.
    """

    def __init__(
        self,
        period: int,
        warmup_steps: int = 0,
        process_group: ProcessGroup = None,
        *,
        comm: ProcessGroup = None,
    ) -> None:
        """Collective; both numbers must be equal on all ranks.

        Args:
            period: steps per round, at least 1.
            warmup_steps: steps before the first round, at least 0.
            comm, process_group: two names for the workers; None for all.

        Warns:
            UserWarning: for a period of 1, which saves no communication.

        Raises:
            TypeError, ValueError: for an invalid number; ``warmup_steps`` is checked first.
            MismatchError: on every rank, if the numbers differ between ranks.
        """
        process_group = either(comm, process_group)
        comm = communicator(process_group)
        super().__init__(core.PeriodicModelAverager(period, warmup_steps, comm))
        self._process_group = process_group
        self._arguments = {"period": period, "warmup_steps": warmup_steps}

    @property
    def period(self) -> int:
        return int(self._arguments["period"])

    @period.setter
    def period(self, value: int) -> None:
        self._set(period=value)

    @property
    def warmup_steps(self) -> int:
        return int(self._arguments["warmup_steps"])

    @warmup_steps.setter
    def warmup_steps(self, value: int) -> None:
        self._set(warmup_steps=value)

    def _set(self, **changed: int) -> None:
        arguments = {**self._arguments, **changed}
        self.averager.schedule = post_local(**arguments)
        # As in torch, a load does not restore these numbers.
        self.averager.rule.state.replaced = ReplacedSchedule(self.schedule)
        self._arguments = arguments


@hierarchical_model_averager.HierarchicalModelAverager.register
class HierarchicalModelAverager(CoreAverager):
    """Averages often in small groups and rarely in large ones.

    Among the levels whose period divides the step, the one with the largest group averages. As in
    torch, steps count from 0, and nothing is averaged during the warm-up.

    Here the workers of each host average every 2 steps, and all workers every 8:

    >>> import torch
    >>> from localsgd.torch import HierarchicalModelAverager
    >>> model = torch.nn.Linear(2, 1)
    >>> averager = HierarchicalModelAverager({2: "host", 8: "world"})
    >>> [step for step in range(1, 10) if averager.average_parameters(model.parameters())]
    [1, 3, 5, 7, 9]
    """

    # The groups that the program sees and may change, and those that rounds have followed so far.
    _groups: OrderedDict[int, Any] | None = None
    _followed: Mapping[int, Any] = {}

    def __init__(
        self,
        period_group_size_dict: Mapping[int, GroupSize] | None = None,
        warmup_steps: int = 0,
        process_group: ProcessGroup = None,
        *,
        comm: ProcessGroup = None,
    ) -> None:
        """Collective.

        Args:
            period_group_size_dict: the group size for each period, in any order: a number of
                consecutive ranks, ``"host"``, or ``"world"``. One level must have all workers.
            warmup_steps: steps before the first round, at least 0.
            comm, process_group: two names for the workers; None for all.

        Warns:
            UserWarning: for a period of 1 at the level of all workers.

        Raises:
            TypeError, ValueError: for an invalid number or size.
            MismatchError: on every rank, if the arguments differ between ranks.
        """
        process_group = either(comm, process_group)
        comm = communicator(process_group)
        super().__init__(core.HierarchicalModelAverager(period_group_size_dict, warmup_steps, comm))
        self._process_group = process_group
        sizes = dict(period_group_size_dict or {})
        self._arguments = {"period_group_size_dict": sizes, "warmup_steps": warmup_steps}
        self._make_torch_groups()

    def _make_torch_groups(self) -> None:
        """Collective, so it cannot wait until some rank reads the groups."""
        world = as_torch_world(self.comm)
        if world is None or world is not self.process_group:
            return
        self._groups = OrderedDict()
        for period, size in self.period_group_size_dict.items():
            if self._levels.groups[period].size == self.comm.size:
                self._groups[period] = world
                continue
            blocks: Sequence[Sequence[int]] = self.comm.topology.hosts
            if isinstance(size, int):
                blocks = [range(first, first + size) for first in range(0, self.comm.size, size)]
            self._groups[period] = _torch_group(self, blocks)
        self._followed = dict(self._groups)

    @property
    def warmup_steps(self) -> int:
        """Steps before the first round; may be set."""
        return int(self._arguments["warmup_steps"])

    @warmup_steps.setter
    def warmup_steps(self, value: int) -> None:
        self._levels.warmup_steps = value
        self._arguments = {**self._arguments, "warmup_steps": value}

    @property
    def period_group_size_dict(self) -> dict[int, GroupSize]:
        """The levels, the smallest group first."""
        return self._levels.period_group_size_dict

    @property
    def period_process_group_dict(self) -> OrderedDict[int, Any]:
        """This rank's group at every level, the smallest first; all ranks may set other groups.

        They are groups of torch if ``process_group`` is its default group, and else communicators.
        """
        return OrderedDict(self._levels.groups) if self._groups is None else self._groups

    @period_process_group_dict.setter
    def period_process_group_dict(self, groups: OrderedDict[int, Any]) -> None:
        self._groups = groups

    def _change_workers(self, comm: Communicator) -> None:
        super()._change_workers(comm)
        self._groups = None

    def _count_step(self, params: Params, along: Sequence[Companion]) -> bool:
        if self._groups is not None and self._groups != self._followed:
            periods = [*self.period_group_size_dict]
            if self._groups.keys() != {*periods}:
                raise ValueError(
                    f"period_process_group_dict must keep the periods {periods}, got "
                    f"{[*self._groups]}: make a new averager for others"
                )
            levels = [communicator(self._groups[period]) for period in reversed(periods)]
            self._levels.counting.levels = levels
            self._followed = dict(self._groups)
        return super()._count_step(params, along)

    @property
    def _levels(self) -> core.HierarchicalModelAverager:
        averager = self.averager
        assert isinstance(averager, core.HierarchicalModelAverager)
        return averager


def _torch_group(owner: CoreAverager, blocks: Sequence[Sequence[int]]) -> dist.ProcessGroup:
    """The group of torch for the block that has this rank. Collective."""
    comm = owner.comm
    label = "the groups of a hierarchy"
    division = tuple(map(tuple, blocks))
    # Ranks may free an averager at different times.
    in_use = [index for other, index in [*_OWNERS] if other == division]
    taken = {index for of_rank in comm.collect(in_use, label=label) for index in of_rank}
    key = division, next(index for index in count() if index not in taken)
    _OWNERS[key] = owner
    exists = _TORCH_GROUPS.get(key) in dist.distributed_c10d._world.pg_map
    if not all(comm.collect(exists, label=label)):
        for ranks in blocks:
            group = dist.new_group([*ranks])
            if comm.rank in ranks:
                _TORCH_GROUPS[key] = group
    return _TORCH_GROUPS[key]
