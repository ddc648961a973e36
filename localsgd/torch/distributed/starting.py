"""Starts torch.distributed for frameworks, if possible without further connections."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import cache, cached_property
from typing import Any

import torch.distributed as dist

from localsgd import comm as communication
from localsgd.checks import caller_level
from localsgd.comm.groups.group import Group
from localsgd.comm.machine.addresses import PORTS
from localsgd.comm.support.patches import Feature, Function
from localsgd.comm.waiting import launcher
from localsgd.torch.distributed.interfaces import interface_by_routes, use_interface
from localsgd.torch.distributed.own_backend import NAME, OwnGroup
from localsgd.torch.distributed.rendezvous import TIMEOUT, offer_store

# type: torch does not say what it exports
_DIST: Any = dist
_WITHOUT_GLOO, _WITHOUT_NCCL = "run without --fault-tolerant", "set LOCALSGD_DEVICE_BACKEND=none"
# torch keeps only the native part of a store.
_STORES: list[_LazyStore] = []
# The group from which those of torch are made, for each start.
_PARENTS: list[Group] = []


def start_distributed(backends: str) -> None:
    """Starts torch.distributed between all ranks. Collective.

    Args:
        backends: as for ``init_process_group``. Under MPI, localsgd's communicator replaces "gloo".

    Warns:
        UserWarning: if ports were chosen for a job on several hosts, but a backend has its own.
    """
    comm = communication.world() if launcher() == "MPI" else None
    # Groups that are split from the world cannot continue without lost ranks, or end then.
    if not isinstance(comm, Group) or backends != "gloo" or comm.transport.fault_tolerant:
        is_reporter = comm is not None and comm.rank == 0 and len(comm.topology.hosts) > 1
        if is_reporter and os.environ.get(PORTS):
            warnings.warn(
                f"{backends} uses random ports, not those of --ports or {PORTS}. If a firewall "
                f"closes them, {_WITHOUT_GLOO if backends == 'gloo' else _WITHOUT_NCCL}",
                stacklevel=caller_level(),
            )
        dist.init_process_group(backends, init_method="localsgd://")
        return
    # For groups that the program makes with another backend.
    use_interface(interface_by_routes(comm))
    _STORES.append(_LazyStore(offer_store(comm, TIMEOUT)))
    parent = comm.split(0)
    assert isinstance(parent, Group)

    _PARENTS.append(parent)
    _register()
    dist.init_process_group(NAME, store=_STORES[-1], rank=comm.rank, world_size=comm.size)
    _call_it_gloo(dist.group.WORLD)


_BACKEND = Feature(
    "torch.distributed over MPI",
    lost="torch.distributed cannot run over MPI, and needs torchrun",
    is_required=True,
    needs={
        "torch.distributed.distributed_c10d": ["_world"],
        "torch._C._distributed_c10d": ["_create_work_from_future"],
    },
)


@cache
def _register() -> None:
    """Makes the backend known to torch, also as the default of new groups."""
    _BACKEND.use()

    def create(options: Any, _: object) -> OwnGroup:
        members = options.global_ranks_in_group or range(_PARENTS[-1].size)
        return OwnGroup(_PARENTS[-1], members, options.timeout)

    # A group of Python also gets the tensors of other devices.
    dist.Backend.register_backend(NAME, create, extended_api=True, devices=["cpu"])


@_BACKEND.patch("torch.distributed.distributed_c10d", "_new_group_with_tag")
def _new_group(
    original: Function,
    ranks: Any = None,
    timeout: Any = None,
    backend: Any = None,
    *rest: Any,
    **options: Any,
) -> Any:
    if not backend and isinstance(dist.group.WORLD, OwnGroup):
        backend = NAME
    return _call_it_gloo(original(ranks, timeout, backend, *rest, **options))


def _call_it_gloo(group: object) -> object:
    """Makes ``get_backend`` return "gloo" for a group of this backend.

    Programs, frameworks and ``monitored_barrier`` ask for that if they mean tensors on the CPU.
    """
    if isinstance(group, OwnGroup):
        known = _DIST.distributed_c10d._world.pg_map
        known[group] = ("gloo", known[group][1])
    return group


class _LazyStore(_DIST.Store):  # type: ignore[misc]
    """Connects to the store on rank 0 only if the program or another backend uses it."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        super().__init__()
        self._connect = connect

    @cached_property
    def _store(self) -> Any:
        return self._connect()

    def set(self, key: str, value: Any) -> None:
        self._store.set(key, value)

    def get(self, key: str) -> Any:
        return self._store.get(key)

    def add(self, key: str, value: int) -> Any:
        return self._store.add(key, value)

    def compare_set(self, key: str, expected_value: Any, desired_value: Any) -> Any:
        return self._store.compare_set(key, expected_value, desired_value)

    def delete_key(self, key: str) -> Any:
        return self._store.delete_key(key)

    def num_keys(self) -> Any:
        return self._store.num_keys()

    def check(self, keys: Sequence[str]) -> Any:
        return self._store.check(keys)

    def wait(self, keys: Sequence[str], timeout: timedelta = TIMEOUT) -> None:
        self._store.wait(keys, timeout)

    def clone(self) -> Any:
        return self._connect().clone()
