"""Periodic and hierarchical averaging, with the interface of torch.

Source: torch.distributed.algorithms.model_averaging (PyTorch 2.13): names, arguments, steps.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping

from torch.distributed.algorithms.model_averaging import averagers, hierarchical_model_averager

from localsgd import averagers as core
from localsgd.averagers import GroupSize
from localsgd.comm import Communicator
from localsgd.schedules import post_local
from localsgd.torch.averagers.adapting import CoreAverager
from localsgd.torch.comm import ProcessGroup, communicator, either


@averagers.PeriodicModelAverager.register
class PeriodicModelAverager(CoreAverager):
    """Averages the parameters every ``period`` steps after a warm-up.

    Rounds follow steps w+1, w+1+p, w+1+2p, …, with w the warm-up steps and p the period.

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
        self._arguments = arguments


@hierarchical_model_averager.HierarchicalModelAverager.register
class HierarchicalModelAverager(CoreAverager):
    """Averages often in small groups and rarely in large ones.

    Among the levels whose period divides the step, the one with the largest group averages. As in
    torch, steps count from 0, and nothing is averaged during the warm-up.
    """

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

    @property
    def warmup_steps(self) -> int:
        """Steps before the first round."""
        return int(self._arguments["warmup_steps"])

    @property
    def period_group_size_dict(self) -> dict[int, GroupSize]:
        """The levels, the smallest group first."""
        return self._levels.period_group_size_dict

    @property
    def period_process_group_dict(self) -> OrderedDict[int, Communicator]:
        """This rank's group at every level, the smallest first."""
        return OrderedDict(self._levels.groups)

    @property
    def _levels(self) -> core.HierarchicalModelAverager:
        averager = self.averager
        assert isinstance(averager, core.HierarchicalModelAverager)
        return averager
