"""Periodic and hierarchical averaging, with the interface of torch.

These are the averagers of ``localsgd`` with an adapter for tensors, and with torch's attributes.

Source: torch.distributed.algorithms.model_averaging (PyTorch 2.13): names, arguments, steps.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Unpack

from torch.distributed.algorithms.model_averaging import averagers, hierarchical_model_averager

from localsgd.checks import as_plain
from localsgd.comm import Communicator
from localsgd.core import averager as core
from localsgd.core import periodic
from localsgd.core.companions import Companion
from localsgd.core.periodic import GroupSize
from localsgd.core.replaced_schedule import ReplacedSchedule
from localsgd.core.schedules import post_local
from localsgd.core.wiring import Options
from localsgd.torch import wiring
from localsgd.torch.adapter import adapter_of
from localsgd.torch.distributed import ProcessGroup, communicator, either
from localsgd.torch.distributed.groups import as_torch_world
from localsgd.torch.distributed.subgroups import torch_subgroup
from localsgd.torch.selecting import Params


@averagers.ModelAverager.register
class ModelAverager(ABC):
    """Base class of averagers, which are called after each local step.

    Attributes:
        process_group: the workers.
        step: the number of local steps so far, counted by ``average_parameters``.
    """

    step: int
    process_group: Any

    def __init__(self, process_group: ProcessGroup = None) -> None:
        """Collective when a process group is used for the first time."""
        if process_group is None:
            comm = communicator(None)
            process_group = as_torch_world(comm) or comm
        self.process_group = process_group
        self.step = 0

    @abstractmethod
    def average_parameters(self, params: Params) -> object:
        """Counts a local step, and averages the parameters if a round is due."""


class _LikeTorch(core.ModelAverager, ModelAverager):
    """What torch's averagers allow: to set the workers, and to be pickled."""

    # The constructor's arguments, except the workers.
    _arguments: dict[str, Any]
    _process_group: ProcessGroup = None
    # Has the state after unpickling, until the first use.
    _unpickled: Any = None

    def _start(self, process_group: ProcessGroup, **arguments: Any) -> None:
        self._unpickled = None
        self._process_group = process_group
        self._arguments = arguments
        self._construct(communicator(process_group))
        adapter_of(self)

    def _construct(self, comm: Communicator) -> None:
        """Runs the constructor of the core's class. Collective."""
        super().__init__(comm=comm, **self._arguments)

    @property
    def process_group(self) -> Any:
        """The workers, as passed to the constructor. Setting it is collective among the new ones.

        By default it is torch's default group if the program has started that, and else ``comm``.
        """
        if self._process_group is not None:
            return self._process_group
        return as_torch_world(self.comm) or self.comm

    @process_group.setter
    def process_group(self, process_group: ProcessGroup) -> None:
        comm = communicator(process_group)
        if comm is not self.comm:
            self._change_workers(comm)
        self._process_group = process_group

    def _change_workers(self, comm: Communicator) -> None:
        if not self.rule.takes_the_mean:
            raise AttributeError(
                "with outer=, compress= or merge=, the workers cannot be set: make a new averager"
            )
        adapter = adapter_of(self)
        step = self.step
        before = self.rule.rounds
        self._construct(comm)
        self.step = step
        self.rule.rounds.count = before.count
        self.rule.rounds.traffic = before.traffic
        self.rule.rounds.listeners = before.listeners
        self.adapter = adapter
        adapter.rule = self.rule
        adapter.placement.follow(self.rule)

    @property
    def step(self) -> int:
        """The number of local steps so far."""
        return self.counting.step if self._unpickled is None else int(self._unpickled.saved["step"])

    @step.setter
    def step(self, step: int) -> None:
        if self._unpickled is None:
            self.counting.step = as_plain(step)
        else:
            self._unpickled.saved["step"] = step

    def __getstate__(self) -> dict[str, Any]:
        """The arguments and the state. The unpickled averager uses all workers of its job."""
        if self._process_group is not None:
            raise TypeError(
                "only averagers of all workers whose class torch has, too, can be pickled, got "
                f"{type(self).__name__} of {self.process_group!r}: save its state_dict()"
            )
        return {"arguments": self._arguments, "saved": self.state_dict()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._arguments = state["arguments"]
        self.adapter = self._unpickled = wiring.unpickled(self, state)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """The first use after unpickling is collective."""
            if self._unpickled is not None and name in ("comm", "counting", "rule", "_hierarchy"):
                self._unpickled.connect()
            return object.__getattribute__(self, name)

    def __deepcopy__(self, memo: dict[int, Any]) -> _LikeTorch:
        """A copy with its own step counter, for the same workers; not collective."""
        copied = memo[id(self)] = type(self).__new__(type(self))
        if self._unpickled is not None:
            copied.__setstate__(deepcopy(self.__getstate__(), memo))
            return copied
        for name, value in vars(self).items():
            is_of_groups = name in ("_process_group", "_groups", "_followed")
            vars(copied)[name] = value if is_of_groups else deepcopy(value, memo)
        return copied


@averagers.PeriodicModelAverager.register
class PeriodicModelAverager(_LikeTorch, periodic.PeriodicModelAverager):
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
        **options: Unpack[Options],
    ) -> None:
        """Collective. Options, warnings and errors are those of ``localsgd.PeriodicModelAverager``.

        Args:
            period: steps per round, at least 1.
            warmup_steps: steps before the first round, at least 0.
            comm, process_group: two names for the workers; None for all.
            **options: ``outer``, ``compress``, ``error_feedback``, ``guard`` and ``merge``.
        """
        workers = either(comm, process_group)
        self._start(workers, period=period, warmup_steps=warmup_steps, **options)

    @property
    def period(self) -> int:
        return int(self._arguments["period"])

    @period.setter
    def period(self, value: int) -> None:
        self._set(period=value, warmup_steps=self.warmup_steps)

    @property
    def warmup_steps(self) -> int:
        return int(self._arguments["warmup_steps"])

    @warmup_steps.setter
    def warmup_steps(self, value: int) -> None:
        self._set(period=self.period, warmup_steps=value)

    def _set(self, **numbers: int) -> None:
        self.schedule = post_local(**numbers)
        # As in torch, a load does not restore these numbers.
        self.rule.state.replaced = ReplacedSchedule(self.schedule)
        self._arguments = {**self._arguments, **numbers}


@hierarchical_model_averager.HierarchicalModelAverager.register
class HierarchicalModelAverager(_LikeTorch, periodic.HierarchicalModelAverager):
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
        **options: Unpack[Options],
    ) -> None:
        """Collective. Options, warnings and errors are those of the class in ``localsgd``.

        Args:
            period_group_size_dict: the group size for each period, in any order: a number of
                consecutive ranks, ``"host"``, or ``"world"``. One level must have all workers.
            warmup_steps: steps before the first round, at least 0.
            comm, process_group: two names for the workers; None for all.
            **options: ``outer``, ``compress``, ``error_feedback``, ``guard`` and ``merge``.
        """
        workers = either(comm, process_group)
        levels = period_group_size_dict
        self._start(workers, period_group_size_dict=levels, warmup_steps=warmup_steps, **options)
        self._arguments["period_group_size_dict"] = dict(levels or {})
        self._make_torch_groups()

    def _make_torch_groups(self) -> None:
        """Collective, so it cannot wait until some rank reads the groups."""
        comm = self.comm
        world = as_torch_world(comm)
        if world is None or world is not self.process_group:
            return
        self._groups = OrderedDict()
        for period, size in self.period_group_size_dict.items():
            if self.groups[period].size == comm.size:
                self._groups[period] = world
                continue
            blocks: Sequence[Sequence[int]] = comm.topology.hosts
            if isinstance(size, int):
                blocks = [range(first, first + size) for first in range(0, comm.size, size)]
            self._groups[period] = torch_subgroup(self, comm, blocks)
        self._followed = dict(self._groups)

    @property
    def warmup_steps(self) -> int:
        """Steps before the first round; may be set."""
        return int(self._arguments["warmup_steps"])

    @warmup_steps.setter
    def warmup_steps(self, value: int) -> None:
        self._set_warmup(value)
        self._arguments = {**self._arguments, "warmup_steps": value}

    @property
    def period_process_group_dict(self) -> OrderedDict[int, Any]:
        """This rank's group at every level, the smallest first; all ranks may set other groups.

        They are groups of torch if ``process_group`` is its default group, and else communicators.
        """
        groups = self.groups
        return OrderedDict(groups) if self._groups is None else self._groups

    @period_process_group_dict.setter
    def period_process_group_dict(self, groups: OrderedDict[int, Any]) -> None:
        self._groups = groups

    def _change_workers(self, comm: Communicator) -> None:
        super()._change_workers(comm)
        self._groups = None

    def average_parameters(self, params: Params, along: Sequence[Companion] = ()) -> bool:
        """Counts a local step, and averages in the group that is due."""
        if self._groups is not None and self._groups != self._followed:
            self._follow_groups(self._groups)
        return super().average_parameters(params, along)

    def _follow_groups(self, groups: Mapping[int, Any]) -> None:
        periods = [*self.period_group_size_dict]
        if groups.keys() != {*periods}:
            raise ValueError(
                f"period_process_group_dict must keep the periods {periods}, got "
                f"{[*groups]}: make a new averager for others"
            )
        self.counting.levels = [communicator(groups[period]) for period in reversed(periods)]
        self._followed = dict(groups)
