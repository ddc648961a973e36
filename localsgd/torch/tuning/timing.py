"""What ``AutoSGD`` times on devices: the routes of a model, and the events of its training."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch

from localsgd.comm import Communicator
from localsgd.torch.device.connections import link_for
from localsgd.torch.device.side_stream import is_capturing
from localsgd.torch.device.transfers import Download, record_event, upload
from localsgd.torch.distributed import outside_modes
from localsgd.tuning.probes import Task
from localsgd.tuning.timeline import timeline_of


def time_by_device(comm: Communicator, params: Iterable[torch.Tensor]) -> None:
    """Lets a worker's timeline follow the device of these parameters, if they are on one."""
    if (param := next((param for param in params if not param.is_cpu), None)) is not None:
        timeline_of(comm).record = partial(_event_on, param.device)


def _event_on(device: torch.device) -> torch.Event | None:
    if is_capturing(device):
        return None
    try:
        return record_event(device, enable_timing=True)
    except (RuntimeError, ValueError):  # the events of some devices have no clock
        return None


class DeviceTasks:
    """The ``Devices`` of an optimizer's parameters, wherever they are now."""

    def __init__(
        self, comm: Communicator, optim: Any, *, has_gradients: bool = False, group: Any = None
    ) -> None:
        """Gradients take localsgd's link with ``has_gradients``, or a ``group`` of torch."""
        self._group = group
        self._comm, self._optim, self._has_gradients = comm, optim, has_gradients

    @property
    def _params(self) -> list[torch.Tensor]:
        return [param for group in self._optim.param_groups for param in group["params"]]

    def are_used(self) -> bool:
        own = not all(param.is_cpu for param in self._params)
        return any(self._comm.collect_ranks(own, label="devices of the model"))

    def tasks(self) -> tuple[Task | None, Task | None]:
        if not self.are_used():
            return None, None
        params = self._params
        device = next((it.device for it in params if not it.is_cpu), torch.device("cpu"))
        link = link_for(self._comm, params) if self._has_gradients else None

        def waited_for(work: Callable[[], object]) -> Callable[[], None]:
            def run() -> None:
                if device.type != "cpu":
                    with outside_modes():
                        work()
                    torch.accelerator.current_stream(device).synchronize()

            return run

        def copying(count: int) -> Callable[[], None]:
            pairs = [(torch.zeros(count, device=device), torch.zeros(count, device="cpu"))]
            return waited_for(lambda: (Download(pairs).wait(), upload(pairs)))

        def averaging(count: int) -> Callable[[], None]:
            values = [torch.zeros(count, device=device)]
            if link is None:
                return waited_for(
                    lambda: torch.distributed.all_reduce(values[0], group=self._group)
                )
            return waited_for(lambda: link.average(values, [1.0] * self._comm.size))

        return copying, None if link is None and self._group is None else averaging
