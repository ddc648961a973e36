"""``Shards``: this rank's parts of the program's sharded models, as a ``Replica``."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakSet

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from localsgd.comm import Communicator
from localsgd.comm.codecs.levels import Levels
from localsgd.torch.gradients.accumulation import Accumulation
from localsgd.torch.gradients.device_codec import prepare_kernels
from localsgd.torch.model import is_sharded, local_of
from localsgd.tuning.setting import Setting
from localsgd.wrap.gradients import Route
from localsgd.wrap.messages import say_once
from localsgd.wrap.optimizers import is_shard, params_of
from localsgd.wrap.sharded import hosts
from localsgd.wrap.training import Training

if TYPE_CHECKING:
    from localsgd.wrap.job import Job

_COPIES = "the optimizer has master weights: give it the model's own parameters"


class Shards:
    """The library averages gradients within a host; in synchronous steps, this does the rest.

    Attributes:
        reduced: functions that return the gradients which the current pass has reduced.
        sources: for a parameter's id, the tensor that the library uses, if that is another object.
        training: None before there is an optimizer, or if that needs equal gradients.
    """

    has_levels = is_joined = False
    params: Mapping[str, Tensor]
    comm: Communicator
    group: dist.ProcessGroup

    def __init__(self, job: Job) -> None:
        self._job, self._begin_s = job, 0.0
        self.reduced: dict[object, Callable[[], Tensor | None]] = {}
        self.sources: dict[int, Tensor] = {}
        self.training: Training | None = None
        self._setting = Setting()
        self._optimizers: Sequence[Optimizer] = ()
        self._param_count = 0
        self.accumulation = Accumulation(say_once, "set_requires_all_reduce(False)")
        self._known: WeakSet[Optimizer] = WeakSet()

    @property
    def is_connected(self) -> bool:
        return self._begin_s > 0

    @property
    def is_stepping(self) -> bool:
        return self._job.is_stepping

    @property
    def is_local(self) -> bool:
        return self._setting.period is not None

    @property
    def has_rows(self) -> bool:
        """Whether the shards keep their dimensions, which gradients in 4 or 2 bits need."""
        return any(map(is_sharded, self.params.values()))

    @property
    def _has_grown(self) -> bool:
        """Whether an optimizer has new parameters, as from ``add_param_group``."""
        return _count_params(self._optimizers) > self._param_count

    def connect(self, device_type: str) -> None:
        """Call it when a model is about to take its first pass."""
        if not self.is_connected:
            self.comm, self.group = hosts.workers(), hosts.mesh_of(device_type).get_group(0)
            self._job.outcome.record_wrapper()
            self.follow(Setting())
        self._begin_s = time.monotonic()

    def follow(self, setting: Setting) -> None:
        self._setting = setting
        if self.is_local:
            self.accumulation.forget()
        if setting.gradient_codec is not None and self.has_rows:
            prepare_kernels(setting.gradient_codec, self.params.values())

    def in_use(self, params: Sequence[Tensor]) -> Sequence[Tensor]:
        return [self.sources.get(id(param), local_of(param)) for param in params]

    def local_device_bytes(self) -> int:
        return 0

    def buffers(self, *, with_statistics: bool = False) -> dict[str, Tensor]:
        """Sharding leaves each rank its own."""
        return {}

    def all_have_data(self, step: int) -> bool:
        return True

    def end_pass(self) -> None:
        """Call it after each backward pass. Collective if that has reduced gradients."""
        found, self.reduced = [gradient() for gradient in self.reduced.values()], {}
        if found:
            if not self._optimizers and not self._job.is_stepping:
                self._choose(self._job.optimizers)
            self.average([gradient for gradient in found if gradient is not None])

    def average(self, gradients: Sequence[Tensor]) -> None:
        """Averages gradients between the hosts, unless the step is a local one. Collective."""
        if (training := self.training) is None:
            self._average_between_hosts(gradients)
            return
        training.look_ahead()
        training.end_pass()
        parts = len(self.comm.ranks_of(0))
        training.figures.count_pass(parts * sum(gradient.nbytes for gradient in gradients))
        if not self.is_local:
            with training.averager.rule.stopwatch.waiting():
                self._average_between_hosts(gradients)

    def _average_between_hosts(self, gradients: Sequence[Tensor]) -> None:
        """Those of offloaded shards are on the CPU."""
        codec = self._setting.gradient_codec
        if isinstance(codec, Levels) and not self.has_rows:
            say_once(
                "gradients of flat shards have no rows, so they take 8 bits; FSDP2's have rows"
            )
            codec = Setting(bits=8).gradient_codec
        self.accumulation.subtract()
        checksum = self.accumulation.checksum
        repeats = []
        for device_type in sorted({gradient.device.type for gradient in gradients}):
            route = Route(partial(hosts.across, device_type), self.comm, codec)
            own = [gradient for gradient in gradients if gradient.device.type == device_type]
            if route.has_few_bits:
                # All ranks must make the group, but only those of one part may need it.
                route.group()
            were_means_equal = route.compare(checksum) if route.has_few_bits else lambda: True
            route.average(own)
            if not were_means_equal():
                repeats.append(partial(route.exact().average, own))
        self.accumulation.end_average(self.params.values() if isinstance(codec, Levels) else ())
        for repeat in repeats:
            repeat()

    def training_for(self, optimizer: Optimizer, *, has_closure: bool) -> Training | None:
        """The training in which an optimizer is about to step. Collective if it is new."""
        if self.reduced and any(map(is_shard, params_of(optimizer))):
            remedy = "turn off the optimizer in the backward pass"
            raise hosts.refusal("optimizer.step() after backward()", remedy)
        is_used = has_closure or self.training is not None
        if self.is_connected and is_used and (optimizer not in self._optimizers or self._has_grown):
            was_local = self.is_local
            # One that returns takes turns with the others; a new one replaces them.
            self._choose(
                [*self._optimizers, optimizer] if optimizer in self._known else [optimizer]
            )
            if was_local and not self.is_local and not has_closure:
                params = self.params.values()
                self.average([local_of(it.grad) for it in params if it.grad is not None])
        return self.training if optimizer in self._optimizers else None

    def _choose(self, optimizers: Sequence[Optimizer]) -> None:
        """Trains with the last of these optimizers for each shard. Collective if that is new."""
        chosen, taken = list[Optimizer](), set[Tensor]()
        for optimizer in reversed(optimizers):
            if not (own := {*filter(is_shard, params_of(optimizer))}) <= taken:
                chosen, taken = [optimizer, *chosen], taken | own
        if chosen and (chosen != [*self._optimizers] or self._has_grown):
            groups = (group["params"] for each in chosen for group in each.param_groups)
            self.start(chosen, [*dict.fromkeys(it for of in groups for it in of if it in taken)])

    def start(self, optimizers: Sequence[Optimizer], shards: Sequence[Tensor]) -> None:
        """Starts a training of the tensors that these optimizers change. Collective."""
        earlier, computed_s = self.training, time.monotonic() - self._begin_s
        if earlier is not None:
            earlier.end()
        self._optimizers, self.training = optimizers, None
        self._param_count = _count_params(optimizers)
        self._known.update(optimizers)
        self.params = {f"shard {number}": it for number, it in enumerate(shards)}
        # Rounds would take them for frozen.
        if not any(shard.requires_grad for shard in shards):
            self.follow(Setting())
            say_once(f"the hosts average all gradients, since {_COPIES}")
            return
        self.training = self._job.new_training(self, optimizers)
        self.training.is_step_due = earlier is not None and earlier.is_step_due
        say_once(f"AutoSGD synchronizes the shards of {self.comm.size} hosts", logging.INFO)
        self.training.look_ahead(computed_s if earlier is None else 0.0)


def _count_params(optimizers: Sequence[Optimizer]) -> int:
    return sum(len(group["params"]) for each in optimizers for group in each.param_groups)
