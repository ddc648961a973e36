"""The averagers of torch.distributed.algorithms.model_averaging, with the same names and steps.

In a hierarchy, every level has a period and a group size. If several levels are due at the same
step, only the one with the largest groups has a round.

Sources: that module of PyTorch 2.13: constructors, warnings, steps, warm-up, groups of consecutive
ranks, and the state after a failed round; Lin et al., post-local SGD (arXiv 1808.07217), section 5.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, Unpack

from localsgd.checks import caller_level, checked_count
from localsgd.comm import NON_MEMBER
from localsgd.comm.communicator import Communicator
from localsgd.comm.groups.conversion import CommLike
from localsgd.comm.topology import Topology
from localsgd.core.averager import ModelAverager
from localsgd.core.schedules import InLevels, post_local
from localsgd.core.supports import Supports
from localsgd.core.wiring import Options, agreed_schedule

type GroupSize = int | Literal["host", "world"]


class PeriodicModelAverager(ModelAverager):
    """Averages all workers after steps w+1, w+1+p, w+1+2p, … with warm-up w and period p.

    >>> import numpy as np
    >>> from localsgd import PeriodicModelAverager, world
    >>> w, b = np.zeros(2), np.zeros(1)
    >>> averager = PeriodicModelAverager(period=4)
    >>> for step in range(9):
    ...     w += 2 * world().rank + 1  # your local step
    ...     had_round = averager.average_parameters([w, b])
    >>> averager.step, averager.rounds
    (9, 3)
    >>> np.allclose(w, 9 * world().size)
    True

    Attributes:
        period: steps per round.
        warmup_steps: steps before the first round; average the gradients in these steps.
    """

    def __init__(
        self,
        period: int,
        warmup_steps: int = 0,
        comm: CommLike | None = None,
        **options: Unpack[Options],
    ) -> None:
        """Collective, with options as in ``ModelAverager``.

        Args:
            period: steps per round, at least 1.
            warmup_steps: at least 0.
            comm: the workers, as a communicator of localsgd or mpi4py; None means all.
            **options: ``outer``, ``compress``, ``error_feedback``, ``guard`` and ``merge``.

        Warns:
            UserWarning: for a period of 1, which saves no communication.

        Raises:
            TypeError, ValueError: for an invalid number; ``warmup_steps`` is checked first.
            MismatchError: on every rank, if the numbers differ or those of another rank are
                invalid.
        """
        comm = self._workers_of(comm)
        schedule = agreed_schedule(comm, lambda: post_local(period, warmup_steps))
        if period == 1:
            warnings.warn(
                "period 1 averages parameters after every step, which saves no communication "
                "over averaging gradients.",
                stacklevel=caller_level(),
            )
        super().__init__(schedule, comm, **options)
        self._warmup_steps = int(warmup_steps)

    @property
    def warmup_steps(self) -> int:
        return self._warmup_steps


@dataclass(frozen=True)
class Hierarchy(InLevels):
    """The levels as a schedule, which is due when one of them is.

    Attributes:
        levels: the period and group size of every level, the largest group first.
        warmup_steps: steps before the first round of any level.
    """

    levels: tuple[tuple[int, GroupSize], ...]
    warmup_steps: int

    def due(self, step: int) -> bool:
        return self.level_due(step) is not None

    def next_due(self, step: int) -> int:
        last = max(step, self.warmup_steps)
        return last + 1 + min([-last % period for period, _ in self.levels])

    def level_due(self, step: int) -> int | None:
        if step <= self.warmup_steps:
            return None
        for index, (period, _) in enumerate(self.levels):
            if (step - 1) % period == 0:
                return index
        return None

    def groups(self, comm: Communicator) -> list[Communicator]:
        # After workers are lost, the sizes may no longer divide their number.
        _checked_levels(dict(reversed(self.levels)), None if comm is NON_MEMBER else comm.topology)
        # The first level has all workers, also if it is given as those of a job's only host.
        return [comm, *(_group(comm, size) for _, size in self.levels[1:])]

    def __repr__(self) -> str:
        levels = ", ".join(f"{period}: {size!r}" for period, size in reversed(self.levels))
        return f"hierarchy({{{levels}}}, warmup_steps={self.warmup_steps})"


class HierarchicalModelAverager(ModelAverager):
    """Averages in groups: after step 1+k, a level whose period divides k has a round.

    There is at most one level per step, and none while k is less than the warm-up. Periods are
    counted from the start of training, so the warm-up does not shift them.

    Here the workers of each host average every 2 steps, and all workers every 8:

    >>> import numpy as np
    >>> from localsgd import HierarchicalModelAverager
    >>> params = {"w": np.zeros(2), "b": np.zeros(1)}
    >>> averager = HierarchicalModelAverager({2: "host", 8: "world"})
    >>> [step for step in range(1, 10) if averager.average_parameters(params)]
    [1, 3, 5, 7, 9]

    Attributes:
        period_group_size_dict: the levels, the smallest group first.
        warmup_steps: steps before the first round.
    """

    def __init__(
        self,
        period_group_size_dict: Mapping[int, GroupSize] | None = None,
        warmup_steps: int = 0,
        comm: CommLike | None = None,
        **options: Unpack[Options],
    ) -> None:
        """Collective, with options as in ``ModelAverager``.

        Smaller groups use the mean without outer steps and compression.

        Args:
            period_group_size_dict: the group size for every period, in any order. A size of n means
                blocks of n consecutive ranks; ``"host"`` the ranks of each host; ``"world"`` all
                ranks. One level must have all workers.
            warmup_steps: at least 0.
            comm: the workers, as a communicator of localsgd or mpi4py; None means all.
            **options: ``outer``, ``compress``, ``error_feedback``, ``guard`` and ``merge``.

        Warns:
            UserWarning: for a period of 1 at the level of all workers.

        Raises:
            TypeError, ValueError: for an invalid number, a size that does not divide the number of
                workers, or if no level has all workers; no groups are created then.
            MismatchError: on every rank, if levels differ or those of another rank are invalid.
        """
        comm = self._workers_of(comm)
        topology = None if comm is NON_MEMBER else comm.topology

        def prepare() -> Hierarchy:
            checked = checked_count("warmup_steps", warmup_steps, at_least=0)
            return Hierarchy(_checked_levels(period_group_size_dict, topology), checked)

        hierarchy = agreed_schedule(comm, prepare)
        if hierarchy.levels[0][0] == 1:
            warnings.warn(
                "period 1 for all workers averages parameters after every step, which saves no "
                "communication over averaging gradients.",
                stacklevel=caller_level(),
            )
        self._hierarchy = hierarchy
        super().__init__(hierarchy, comm, **options)
        self.rule.supports = Supports(new_schedule=False)

    @property
    def period_group_size_dict(self) -> dict[int, GroupSize]:
        return dict(reversed(self._hierarchy.levels))

    @property
    def warmup_steps(self) -> int:
        return self._hierarchy.warmup_steps

    @warmup_steps.setter
    def warmup_steps(self, steps: int) -> None:
        self._set_warmup(steps)

    def _set_warmup(self, steps: int) -> None:
        counting = self.counting
        counting.initial_steps = checked_count("warmup_steps", steps, at_least=0)
        self._hierarchy = Hierarchy(self._hierarchy.levels, counting.initial_steps)
        counting.schedule = self._hierarchy

    @property
    def groups(self) -> dict[int, Communicator]:
        """This worker's group for every period, the smallest first."""
        periods = [period for period, _ in self._hierarchy.levels]
        return dict(reversed(list(zip(periods, self.counting.levels, strict=True))))


def _checked_levels(given: object, topology: Topology | None) -> tuple[tuple[int, GroupSize], ...]:
    """The levels, the largest group first; a worker outside the group cannot check sizes."""
    if given is None or (isinstance(given, Mapping) and not given):
        raise ValueError("period_group_size_dict must have at least one level, got none")
    if not isinstance(given, Mapping):
        raise TypeError(f"period_group_size_dict must map periods to group sizes, got {given!r}")
    levels = {
        checked_count("every period of period_group_size_dict", period, at_least=1): _checked_size(
            period, size
        )
        for period, size in given.items()
    }
    if topology is None:
        return tuple(sorted(levels.items(), reverse=True))
    workers = {period: _workers(period, size, topology) for period, size in levels.items()}
    if max(workers.values()) != topology.size:
        raise ValueError(
            f"the largest group must be of all {topology.size} workers, got {dict(given)} "
            f"with groups of at most {max(workers.values())}"
        )
    order = sorted(levels, key=lambda period: (-workers[period], levels[period] == "host", period))
    return tuple((period, levels[period]) for period in order)


def _checked_size(period: object, size: object) -> GroupSize:
    name = f"the group size of period {period}"
    if size == "host":
        return "host"
    if size == "world":
        return "world"
    if isinstance(size, str):
        raise ValueError(f"{name} must be a number, 'host' or 'world', got {size!r}")
    return checked_count(name, size, at_least=1)


def _workers(period: int, size: GroupSize, topology: Topology) -> int:
    """The number of workers in a group of this size; if hosts differ, in the largest one."""
    if size == "world":
        return topology.size
    if size == "host":
        return max(len(ranks) for ranks in topology.hosts)
    if topology.size % size:
        raise ValueError(
            f"the group size of period {period} must divide the {topology.size} workers, got {size}"
        )
    return size


def _group(comm: Communicator, size: GroupSize) -> Communicator:
    if comm is NON_MEMBER or size == "world" or size == comm.size:
        return comm
    if size == "host":
        return comm.split(comm.topology.host_of[comm.rank])
    return comm.split(comm.rank // size)
