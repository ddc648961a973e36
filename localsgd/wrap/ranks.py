"""What ranks find out about each other when a wrapper is made."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from localsgd.checks import digest_of, instances_of
from localsgd.comm import Communicator
from localsgd.comm.errors import MismatchError, name_ranks
from localsgd.torch.arrays.buffers import array_of
from localsgd.torch.comm import communicator
from localsgd.wrap.messages import say_once

# type: torch does not say what it exports
_DIST: Any = dist
_FIRST_RATE_STEPS, _RATE_STEPS = (64, 128), 256
# Rates differ a little if a scheduler waits for the steps that a GradScaler skips.
_LEAST_RATE = 0.8
# How long another rank may take to make its wrapper, if torch has not waited for it.
_DEADLINE_S, _PAUSE_S = 60.0, 0.05


def own_store() -> Any:
    """The store of the job, with keys that only ``localsgd wrap`` uses."""
    return _DIST.PrefixStore("localsgd/wrap", _DIST.distributed_c10d._get_default_store())


def announce() -> None:
    """Tells the others that this rank is wrapped."""
    # Unlike set, add returns only when the key is there.
    own_store().add(f"rank/{dist.get_rank()}", 1)


def require_all(*, have_met: bool) -> None:
    """Raises RuntimeError unless all ranks have called ``announce``.

    Args:
        have_met: whether all have been in a collective since they would have done so.
    """
    store, missing = own_store(), [*range(dist.get_world_size())]
    end_s = time.monotonic() + (0.0 if have_met else _DEADLINE_S)
    while missing := [rank for rank in missing if not store.check([f"rank/{rank}"])]:
        if time.monotonic() >= end_s:
            raise RuntimeError(
                f"all ranks must be wrapped, got {name_ranks(missing)} with torch's own DDP: put "
                "`localsgd wrap` before the command on every machine, and look for its messages "
                "there"
            )
        time.sleep(_PAUSE_S)


def compare_optimizers(
    optimizers: Iterable[Optimizer], params: Collection[Tensor], group: dist.ProcessGroup
) -> None:
    """Checks that all ranks have loaded the same step into new optimizers, or none. Collective.

    Raises:
        MismatchError: on every rank, if not. It only warns if a ``GradScaler`` may be the cause,
            which skips other local steps on each rank.
    """
    comm = communicator(group)
    states = [it for each in optimizers for param, it in each.state.items() if param in params]
    own = max((int(state.get("step", 1)) for state in states if state), default=0)
    steps = comm.collect(own, label="the state of new optimizers")
    first, last = min(steps), max(steps)
    if first == last:
        return
    ahead, behind = steps.index(last), steps.index(first)
    found = f"an optimizer at step {last} on rank {ahead}, but at step {first} on rank {behind}"
    if not first:
        found = f"an optimizer with a state on rank {ahead}, but a new one on rank {behind}"
    message = (
        f"all ranks must resume from the same checkpoint, got {found}: copy the checkpoint of rank "
        f"{ahead} to every host. A Trainer of transformers saves on all with --save_on_each_node"
    )
    is_scaled = any(scaler.is_enabled() for scaler in instances_of(GradScaler))
    if not (first and all(comm.collect(is_scaled))):
        raise MismatchError(message)
    say_once(f"{message}. Ignore this if the steps differ only by those that GradScaler skipped")


def compare_rates(optimizers: Iterable[Optimizer], comm: Communicator, step: int) -> None:
    """Warns once if learning rates have drifted apart. Collective after a few of the steps."""
    if step not in _FIRST_RATE_STEPS and step % _RATE_STEPS:
        return
    own = [float(group.get("lr") or 0) for each in optimizers for group in each.param_groups]
    found = comm.collect(own, label="the learning rates")
    if any(min(rates) < _LEAST_RATE * max(rates) for rates in zip(*found, strict=False)):
        say_once(
            "the ranks have different learning rates. In local steps each has its own loss, so a "
            "scheduler such as ReduceLROnPlateau must get the mean of all, as after dist.all_reduce"
        )


def equal_tensors(tensors: Mapping[str, Tensor], group: dist.ProcessGroup) -> set[str]:
    """The names of tensors that DDP need not send, since all ranks have them. Collective.

    A pretrained model would take minutes on a slow link.
    """
    if not 1 < group.size() == dist.get_world_size():
        return set()
    require_all(have_met=True)
    own = {
        name: digest_of(array_of(tensor.data))
        for name, tensor in tensors.items()
        if type(tensor.data) is Tensor and tensor.layout is torch.strided
        if not (tensor.is_meta or tensor.is_quantized)
    }
    found = communicator(group).collect(own, label="the weights of a new wrapper")
    return {name for name in own if all(each.get(name) == own[name] for each in found)}
