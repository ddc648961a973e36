"""``TensorWeights``: the weights of a torch training, for ``WriteDetector``."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from localsgd.arrays import Arena
from localsgd.arrays.sampling import rows_in
from localsgd.comm.communicator import Array
from localsgd.core.averager import ModelAverager
from localsgd.core.options.replacements import chosen_among
from localsgd.core.options.several_optimizers import optimizers_in
from localsgd.torch.adapter import adapter_of
from localsgd.torch.device import hand_back, host_access
from localsgd.torch.device.host_sampler import HostSampler
from localsgd.torch.device.transfers import record_event
from localsgd.torch.distributed import outside_modes
from localsgd.torch.model import local_of
from localsgd.torch.model.adoption import copy_untrained
from localsgd.torch.model.sampler import checksum_of, has_plain_values, sample_of
from localsgd.torch.options.loads import watch_loads
from localsgd.torch.options.optimizer_state import is_schedule_free
from localsgd.torch.selecting import tensors_in

type _Receive = Callable[[Array], object]


class TensorWeights:
    """Samples an optimizer's parameters, and compares them before and after a load.

    Samples of a device are passed on when they have arrived, so a step never waits for them.

    Attributes:
        is_resuming: whether the optimizer was loaded since the last step, so that loaded weights
            belong to its state.
    """

    def __init__(
        self, averager: ModelAverager, optim: Any, model: Callable[[], Module | None]
    ) -> None:
        self._averager = averager
        self._optim = optim
        self._model = model
        self.is_resuming = False
        # The checksums of the weights, if the program has read or loaded them since the last step.
        self._before: dict[int, Tensor] | None = None
        self._has_load = False
        # The placed parameters of which some are sampled.
        self._placed: object = None
        self._sampled: list[Tensor] = []
        self._on_host = HostSampler()
        self._arriving: deque[tuple[torch.Event, Tensor, Array, _Receive]] = deque()
        watch_loads(self)

    # Loads

    def _params(self) -> list[Tensor]:
        return tensors_in(self._optim.param_groups)

    def watches(self, params: Collection[Tensor]) -> bool:
        return not {*map(id, params)}.isdisjoint(map(id, self._params()))

    def before_read(self) -> None:
        rule = self._averager.rule
        # Synchronous workers must be equal after a resume, too.
        is_expected = self.is_resuming and not rule.policy.averages_gradients
        if self._before is None and rule.trained.has_started and not is_expected:
            self._before = self._checksums()

    def after_load(self, params: Collection[Tensor]) -> None:
        self._has_load = self._before is not None

    @property
    def has_notes(self) -> bool:
        return self._before is not None or self.is_resuming

    def is_loaded(self) -> bool | None:
        if self._before is None or not self._has_load:
            return None
        now = self._checksums()
        common = now.keys() & self._before.keys()
        return any(int(now[key]) != int(self._before[key]) for key in common)

    def forget_loads(self) -> None:
        self._before = None
        self._has_load = False
        self.is_resuming = False

    @outside_modes()
    def _checksums(self) -> dict[int, Tensor]:
        """They stay on the devices, so that ``state_dict()`` does not wait for these."""
        return {id(param): checksum_of(param) for param in self._params() if param.requires_grad}

    # Samples

    def sample(self, receive: _Receive) -> None:
        current = adapter_of(self._averager).placement.current
        if current is not self._placed:
            self._placed = current
            self._sampled = self._choose([] if current is None else [param for param, _ in current])
        if not self._sampled:
            return
        hand_back()
        tensors = [*map(local_of, self._sampled)]
        if (sample := self._on_host(tensors)) is None:
            self._sample_in_torch(tensors, receive)
        else:
            self.wait()
            receive(sample.ravel())

    @outside_modes()
    def _sample_in_torch(self, tensors: Sequence[Tensor], receive: _Receive) -> None:
        # A small tensor counts as much as a large one.
        rows = rows_in(tuple(map(Tensor.numel, tensors)))
        sample = sample_of(tensors)
        if sample.is_cpu:
            self.wait()
            receive(sample.numpy()[rows])
            return
        on_host = sample.to("cpu", non_blocking=True)
        self._arriving.append((record_event(sample.device), on_host, rows, receive))
        while self._arriving and self._arriving[0][0].query():
            self._receive_oldest()

    def _choose(self, params: Sequence[Tensor]) -> list[Tensor]:
        # Such an optimizer swaps all weights for each evaluation, and has no outer momentum.
        if any(map(is_schedule_free, optimizers_in(self._optim))):
            return []
        plain = [param for param in params if local_of(param).numel() and has_plain_values(param)]
        return [plain[position] for position in chosen_among(len(plain))]

    @property
    def is_behind(self) -> bool:
        return bool(self._arriving)

    def wait(self) -> None:
        if self._arriving and not self._arriving[-1][0].query():
            self._arriving[-1][0].synchronize()
        while self._arriving:
            self._receive_oldest()

    def _receive_oldest(self) -> None:
        _, sample, rows, receive = self._arriving.popleft()
        receive(sample.numpy()[rows])

    # Other weights for all workers

    @contextmanager
    def arenas(self) -> Iterator[Sequence[Arena]]:
        placement = adapter_of(self._averager).placement
        with outside_modes(), host_access():
            yield placement.arenas
            hand_back()
        placement.reshard()

    @outside_modes()
    def share_untrained(self) -> None:
        if (model := self._model()) is not None:
            copy_untrained(model, self._averager.comm)
        # The other workers' gradients are those of the former weights, which may have had NaN.
        for param in self._params():
            if param.grad is not None and param.grad.layout is torch.strided:
                local_of(param.grad).nan_to_num_(0, 0, 0)
