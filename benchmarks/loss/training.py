"""``Task``, and its training: in one process, or through ``AutoSGD`` on simulated hosts."""

from __future__ import annotations

import math
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.loss.data import UNKNOWN, Samples
from localsgd.comm import Communicator, NotFiniteError
from localsgd.simulate import simulate
from localsgd.torch import AutoSGD
from localsgd.tuning import Inner, Setting


def cosine(step: int, steps: int) -> float:
    """A factor that warms up for a twentieth of training, then decays to 0.05 along a cosine."""
    rise = max(1, steps // 20)
    if step < rise:
        return (step + 1) / rise
    return 0.525 + 0.475 * math.cos(math.pi * (step - rise) / (steps - rise))


@dataclass(frozen=True)
class Task:
    """A training with momentum 0.9.

    Attributes:
        batch: the samples in a step of all hosts together.
        inner: "adam" is AdamW with clipped gradients.
        clips_sgd: whether SGD clips them, too.
        dtype: that of the trained parameters and the optimizer's state.
        sorts_classes: whether each batch is divided among the hosts in the order of its classes.
        schedule: the factor of the learning rate, given a step and the number of steps.
    """

    name: str
    model: Callable[[], nn.Module]
    samples: Callable[[], Samples]
    lr: float
    steps: int = 240
    batch: int = 8
    held_out: int = 256
    inner: Inner = "adam"
    dtype: torch.dtype = torch.float32
    sorts_classes: bool = False
    schedule: Callable[[int, int], float] = cosine
    clips_sgd: bool = False


def held_out_loss(task: Task, seed: int, hosts: int = 1, setting: Setting | None = None) -> float:
    """The loss of the first host's last model, without a flush; infinite if training diverges.

    Without a setting, that host trains alone with its share of each batch. So 1 host is DDP.
    """
    torch.manual_seed(seed)
    start = task.model()
    for param in _trained(start):
        param.data = param.data.to(task.dtype)
    samples = task.samples()
    order = torch.randint(task.held_out, len(samples.inputs), (task.steps, task.batch))
    if task.sorts_classes:
        order = order.gather(1, samples.targets[order].argsort(dim=1, stable=True))

    def train(comm: Communicator | None) -> float:
        torch.set_flush_denormal(True)
        model = deepcopy(start)
        rank = 0 if comm is None else comm.rank
        optimizer: Any = _optimizer(task, model)
        if setting is not None:
            optimizer = AutoSGD(optimizer, model=model, comm=comm, settings={0: setting.options()})
        schedule = LambdaLR(optimizer, lambda step: task.schedule(step, task.steps))
        trained = _trained(model)
        for rows in order.chunk(hosts, dim=1)[rank]:
            optimizer.zero_grad()
            torch.autograd.backward(_loss(model, samples.take(rows)))
            if task.inner == "adam" or task.clips_sgd:
                nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            schedule.step()
        with torch.no_grad():
            return 0.0 if rank else float(_loss(model, samples.take(slice(task.held_out))))

    try:
        if setting is None:
            loss = train(None)
        else:
            run = simulate(train, workers=hosts, network="wan=1Gbit/s,1ms", step_time_s=1)
            loss = run.results[0]
    except NotFiniteError:
        return math.inf
    return loss if math.isfinite(loss) else math.inf


def _trained(model: nn.Module) -> list[nn.Parameter]:
    return [param for param in model.parameters() if param.requires_grad]


def _optimizer(task: Task, model: nn.Module) -> torch.optim.Optimizer:
    if task.inner == "sgd":
        return torch.optim.SGD(_trained(model), task.lr, momentum=0.9, weight_decay=1e-4)
    return torch.optim.AdamW(_trained(model), task.lr, fused=True)


def _loss(model: nn.Module, batch: Samples) -> Tensor:
    """Computed in float32, since few processors multiply bfloat16 quickly."""
    params = model.named_parameters()
    widened = {name: param.float() for name, param in params if param.dtype != torch.float32}
    logits = functional_call(model, widened, (batch.inputs,))
    if batch.targets.dim() == 1:
        return nn.functional.cross_entropy(logits, batch.targets)
    targets = batch.targets.flatten()
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets, ignore_index=UNKNOWN)
