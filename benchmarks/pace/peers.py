"""The peers, each set up as its own documentation says; they yield the optimizer for the loop.

All workers start from the same parameters, so peers are told not to broadcast them.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta

import torch
import torch.distributed as dist
import torchft.local_sgd
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.optim import Optimizer
from torchft.coordination import LighthouseServer

_TIMEOUT = timedelta(minutes=5)


@contextmanager
def post_local(model: nn.Module, inner: Optimizer, *, period: int) -> Iterator[Optimizer]:
    """Without a synchronous phase, in which it is DDP; so it needs neither DDP nor the hook."""
    averager = PeriodicModelAverager(period, warmup_steps=period - 1)
    yield PostLocalSGDOptimizer(inner, averager)


@contextmanager
def torchft_diloco(
    model: nn.Module,
    inner: Optimizer,
    *,
    period: int,
    outer_lr: float,
    outer_momentum: float,
    fragments: int = 1,
    delay: int = 0,
    alpha: float = 0.0,
    address: str | None = None,
) -> Iterator[Optimizer]:
    """Each worker is a replica group. Its servers listen within the host's network namespace."""
    # It warns of NCCL's flight recorder, also without NCCL.
    logging.getLogger("torchft").setLevel(logging.ERROR)
    size = dist.get_world_size()
    own = address or socket.gethostbyname(socket.gethostname())
    lighthouse = LighthouseServer(f"{own}:0", size) if dist.get_rank() == 0 else None
    addresses = [lighthouse and f"http://{own}:{lighthouse.address().rpartition(':')[2]}"]
    dist.broadcast_object_list(addresses)
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)  # type: ignore[attr-defined]
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(_TIMEOUT),
        timeout=_TIMEOUT,
        quorum_timeout=_TIMEOUT,
        load_state_dict=None,
        state_dict=None,
        min_replica_size=size,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        lighthouse_addr=addresses[0],
        replica_id=str(dist.get_rank()),
        hostname=own,
        heartbeat_interval=timedelta(seconds=1),
        init_sync=False,
    )
    manager.start_quorum()
    parts = [nn.ParameterList() for _ in range(fragments)]
    for param in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(parts, key=lambda part: sum(map(torch.numel, part))).append(param)
    outer = [
        torch.optim.SGD(part, outer_lr, outer_momentum, nesterov=outer_momentum > 0)
        for part in parts
    ]
    is_on_cpu = next(model.parameters()).is_cpu
    # Its buckets leave the tensors beyond 1 GiB unaveraged, and only models on GPUs have these.
    options = {"pin_memory": not is_on_cpu, "use_bucketization": is_on_cpu}
    streaming = {"fragment_sync_delay": delay, "fragment_update_alpha": alpha}
    with torchft.local_sgd.DiLoCo(manager, parts, inner, outer, period, **options, **streaming):
        yield inner
    assert manager.errored() is None and manager.num_participants() == size
    dist.barrier()
    manager.shutdown(wait=False)
    if lighthouse is not None:
        lighthouse.shutdown()


PEERS: dict[str, Callable[..., AbstractContextManager[Optimizer]]] = {
    "post-local": post_local,
    "torchft": torchft_diloco,
}
