"""Makes groups of torch.distributed that torch does not know of.

``new_group`` needs a default group, and names a group by how many a rank has made before, so that
ranks with different histories wait for each other forever. These groups only need a store to meet,
and do not change the names of the program's groups.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any
from uuid import uuid4

import torch
import torch.distributed as dist

from localsgd.comm.errors import RankFailure
from localsgd.comm.machine.addresses import interface_with
from localsgd.comm.machine.network import GLOO_INTERFACE
from localsgd.comm.support.patches import Feature
from localsgd.torch.distributed.interfaces import interface_by_store
from localsgd.torch.distributed.rendezvous import TIMEOUT

# type: the classes of backends depend on the build of torch
_DIST: Any = dist
_PAUSE_S = 0.005

_OWN_GROUPS = Feature(
    "making additional process groups",
    lost="localsgd cannot connect the ranks",
    is_required=True,
    needs={
        "torch.distributed:Backend": ["_plugins"],
        "torch.distributed:ProcessGroup": ["_set_default_backend", "_register_backend"],
        "torch.distributed:ProcessGroupGloo._Options": ["_devices", "_timeout"],
        "torch.distributed.distributed_c10d": ["_DistributedBackendOptions"],
    },
)


def new_keys(store: Any, rank: int, size: int) -> Any:
    """A part of a store that nothing has used yet. Collective.

    torchrun restarts ranks with the same store, and its hosts may count the attempts differently.
    So each rank asks with a random name, under which rank 0 answers with its own.
    """
    name, end_s = uuid4().hex, time.monotonic() + max(TIMEOUT, store.timeout).total_seconds()
    if rank:
        store.set(f"question/{rank}", name)
        name = store.get(f"answer/{name}").decode()
        store.add(f"{name}/answered", 1)
        # Otherwise its next question could get the same answer.
        store.get(f"{name}/complete")
        return _DIST.PrefixStore(name, store)
    while store.add(f"{name}/answered", 0) < size - 1:
        if time.monotonic() > end_s:
            raise RankFailure("not all ranks have connected: look for errors on each host", [])
        for question in store.multi_get([f"question/{it}" for it in range(1, size)]):
            if not store.check([key := f"answer/{question.decode()}"]):
                store.set(key, name)
        time.sleep(_PAUSE_S)
    store.set(f"{name}/complete", "yes")
    return _DIST.PrefixStore(name, store)


def timeout_of(group: Any) -> timedelta:
    """How long the collectives of a group may wait."""
    found: list[timedelta] = []
    for device in group._device_types:
        with suppress(AttributeError, RuntimeError):
            found.append(group._get_backend(device).options._timeout)
    return max(found, default=TIMEOUT)


def gloo_beside(process_group: dist.ProcessGroup) -> dist.ProcessGroup:
    """A gloo group with the ranks of another group. Collective."""
    _OWN_GROUPS.use()
    rank, size = process_group.rank(), process_group.size()
    shared = process_group.get_group_store()
    store = new_keys(_DIST.PrefixStore("localsgd", shared), rank, size)
    interface = interface_by_store(_DIST.PrefixStore("network", store), rank, size, TIMEOUT)
    if interface == "":
        interface = interface_with("127.0.0.1")
    gloo, timeout = _DIST.ProcessGroupGloo, max(TIMEOUT, timeout_of(process_group))
    if interface and GLOO_INTERFACE not in os.environ:
        options = gloo._Options()
        options._devices, options._timeout = [gloo.create_device(interface=interface)], timeout
        backend = gloo(store, rank, size, options)
    else:
        backend = gloo(store, rank, size, timeout)
    return _group_of(backend, "gloo", torch.device("cpu"), store)


def device_group(
    name: str, device: torch.device, store: Any, rank: int, size: int
) -> dist.ProcessGroup:
    """A group of a backend for devices, such as "nccl", whose ranks meet at a store. Collective."""
    _OWN_GROUPS.use()
    plugin = _DIST.Backend._plugins.get(name.upper())
    if plugin is None:
        kind = getattr(dist, f"ProcessGroup{name.upper()}", None)
        if kind is None:
            raise ValueError(f"this build of torch has no backend {name!r}")
        options = kind.Options()
        options._timeout = TIMEOUT
        backend = kind(store, rank, size, options)
    elif plugin.extended_api:
        given = _DIST.distributed_c10d._DistributedBackendOptions()
        given.store, given.group_rank, given.group_size, given.timeout = store, rank, size, TIMEOUT
        given.group_id = "localsgd"
        backend = plugin.creator_fn(given, None)
    else:
        backend = plugin.creator_fn(store, rank, size, TIMEOUT)
    return _group_of(backend, name.lower(), device, store)


def _group_of(backend: Any, name: str, device: torch.device, store: Any) -> dist.ProcessGroup:
    if isinstance(backend, dist.ProcessGroup):
        return backend
    kind = _DIST.Backend.backend_type_map[name]
    group: dist.ProcessGroup = _DIST.ProcessGroup(store, backend.rank(), backend.size())
    group._set_default_backend(kind)
    group._register_backend(device, kind, backend)
    return group
