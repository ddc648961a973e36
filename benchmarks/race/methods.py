"""The methods of the race, each set up as its own documentation says.

All workers start from the same parameters, so peers are told not to broadcast them.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
import torchft.local_sgd
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torchft.coordination import LighthouseServer

from benchmarks.race import entries
from localsgd.torch import AutoSGD, world


@dataclass
class Training:
    """What the loop needs of a method.

    Attributes:
        module: computes the forward pass.
        optimizers: take the step.
        choice: describes what an automatic method has chosen.
        is_connecting: whether its setup only connects the workers, which the others have done
            before the clock starts.
    """

    module: nn.Module
    optimizers: list[Any]
    choice: Callable[[], str] = str
    is_connecting: bool = False


@contextmanager
def ddp(model: nn.Module, inner: list[Optimizer]) -> Iterator[Training]:
    yield Training(_wrapped(model), inner)


@contextmanager
def ddp_fp16(model: nn.Module, inner: list[Optimizer]) -> Iterator[Training]:
    module = _wrapped(model)
    module.register_comm_hook(None, default_hooks.fp16_compress_hook)
    yield Training(module, inner)


@contextmanager
def power_sgd(model: nn.Module, inner: list[Optimizer], *, rank: int) -> Iterator[Training]:
    # One bucket: over gloo, the hook's collectives of several would begin in any order.
    module = _wrapped(model, bucket_cap_mb=1024)
    state = powerSGD_hook.PowerSGDState(
        None, rank, start_powerSGD_iter=2, batch_tensors_with_same_shape=True
    )
    module.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    yield Training(module, inner)


def _wrapped(model: nn.Module, bucket_cap_mb: int | None = None) -> DistributedDataParallel:
    return DistributedDataParallel(
        model, init_sync=False, gradient_as_bucket_view=True, bucket_cap_mb=bucket_cap_mb
    )


@contextmanager
def post_local(model: nn.Module, inner: list[Optimizer], *, period: int) -> Iterator[Training]:
    """Without a synchronous phase, in which it is DDP; so it needs neither DDP nor the hook."""
    averager = PeriodicModelAverager(period, warmup_steps=period - 1)
    yield Training(model, [PostLocalSGDOptimizer(inner[0], averager)])


@contextmanager
def torchft_diloco(
    model: nn.Module,
    inner: list[Optimizer],
    *,
    period: int,
    outer_lr: float,
    outer_momentum: float,
    fragments: int = 1,
    delay: int = 0,
    alpha: float = 0.0,
) -> Iterator[Training]:
    """Each worker is a replica group. Its servers listen within the host's network namespace."""
    # It warns of NCCL's flight recorder, also without NCCL.
    logging.getLogger("torchft").setLevel(logging.ERROR)
    comm, own = world(), socket.gethostbyname(socket.gethostname())
    lighthouse = LighthouseServer(f"{own}:0", comm.size) if comm.rank == 0 else None
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timedelta(seconds=60)),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=comm.size,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        lighthouse_addr=comm.collect(lighthouse and lighthouse.address())[0],
        replica_id=str(comm.rank),
        hostname=own,
        heartbeat_interval=timedelta(seconds=1),
        init_sync=False,
    )
    manager.start_quorum()
    parts = [nn.ParameterList() for _ in range(fragments)]
    for param in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(parts, key=lambda part: sum(map(torch.numel, part))).append(param)
    outer = [torch.optim.SGD(part, outer_lr, outer_momentum, nesterov=True) for part in parts]
    options = {"pin_memory": False, "use_bucketization": True}
    streaming = {"fragment_sync_delay": delay, "fragment_update_alpha": alpha}
    with torchft.local_sgd.DiLoCo(manager, parts, inner[0], outer, period, **options, **streaming):
        yield Training(model, inner, is_connecting=True)
    assert manager.errored() is None and manager.num_participants() == comm.size
    comm.barrier()
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()


@contextmanager
def by_hand(model: nn.Module, inner: list[Optimizer], **setting: Any) -> Iterator[Training]:
    """``setting`` has the attributes of ``localsgd.tuning.Setting``."""
    given = inner if inner[1:] else inner[0]
    with AutoSGD(given, model=model, settings={0: setting}, comm=world()) as optimizer:
        yield Training(model, [optimizer])


@contextmanager
def automatic(model: nn.Module, inner: list[Optimizer]) -> Iterator[Training]:
    with AutoSGD(inner[0], model=model, comm=world()) as optimizer:
        yield Training(model, [optimizer], lambda: optimizer.line)


METHODS: dict[str, Callable[..., AbstractContextManager[Training]]] = {
    entries.DDP: ddp,
    entries.FP16: ddp_fp16,
    entries.POWER_SGD: power_sgd,
    entries.POST_LOCAL: post_local,
    entries.TORCHFT: torchft_diloco,
    entries.BY_HAND: by_hand,
    entries.AUTOMATIC: automatic,
}
