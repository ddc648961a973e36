"""Converts the ``process_group`` argument of ``localsgd.torch`` to a communicator.

It can be None for all workers, a communicator of localsgd, or a group of torch.distributed. If
torch.distributed connects the workers, it may also average directly between their devices. A group
that was split from theirs gets its own torch group when it first does so.
"""

from __future__ import annotations

import os
from collections.abc import Set
from typing import TypeAlias, cast
from weakref import WeakKeyDictionary, WeakSet

import torch.distributed as dist

from localsgd import comm as communication
from localsgd.checks import workers_of
from localsgd.comm import NON_MEMBER, Communicator
from localsgd.comm.group import Group
from localsgd.comm.nonmember import NonMember
from localsgd.comm.transports import current_group
from localsgd.comm.waiting import end_copy_early, launcher, mark_copy, take_rank
from localsgd.torch.comm.rendezvous import choose_interface

ProcessGroup: TypeAlias = "Communicator | dist.ProcessGroup | int | None"

# A destroyed group stays here until the next one connects, so that rounds and checkpoints in the
# background can finish after ``destroy_process_group``.
_CONNECTED: dict[dist.ProcessGroup, Group] = {}
# Groups inherited from the process that forked this one; their connections cannot be used here.
_INHERITED: WeakSet[dist.ProcessGroup] = WeakSet()
# The backends for each type of device; tensors on other devices are averaged on the host.
BACKENDS: dict[str, str] = {"cuda": "nccl"}
# The torch groups that average between devices, by the type of device.
_MADE: WeakKeyDictionary[Group, dict[str, dist.ProcessGroup]] = WeakKeyDictionary()


def world() -> Communicator:
    """Returns the group of all workers of this job. The first call is collective.

    Under ``localsgd run`` or ``mpirun`` these are the MPI processes. Otherwise they are the default
    group of torch.distributed, which is started with gloo if the program runs under ``torchrun``
    and has not started it. Any other process, including those that a rank starts, is a group of
    one. ``LOCALSGD_HOSTS`` can override which ranks share a host.

    Raises:
        RuntimeError: if another process already has this process's rank.
    """
    if current_group() is not None or launcher() == "MPI" or not dist.is_available():
        return communication.world()
    if not dist.is_initialized():
        if launcher() != "torchrun":
            return communication.world()
        take_rank()
        choose_interface()
        dist.init_process_group("gloo")
    if dist.group.WORLD in _INHERITED:
        return communication.world()
    return _connected(dist.group.WORLD)


def communicator(process_group: ProcessGroup) -> Communicator:
    """Returns the communicator for a ``process_group``. The first call for each is collective.

    Args:
        process_group: None for ``world()``, a communicator, or a group of torch.distributed. If
            this rank is not in that group, the result is ``NON_MEMBER``.

    Raises:
        TypeError: for anything else.
        RuntimeError: for a group of the process from which this one was forked.
    """
    if not has_this_rank(process_group):
        return NON_MEMBER
    if isinstance(process_group, dist.ProcessGroup):
        return _connected(process_group)
    return workers_of(world() if process_group is None else cast(Communicator, process_group))


def has_this_rank(process_group: ProcessGroup) -> bool:
    """Whether this rank is in a ``process_group``; not collective.

    Raises:
        TypeError: for anything that is not a ``process_group``.
    """
    if process_group is None:
        return True
    if isinstance(process_group, int | NonMember):
        if process_group in (NON_MEMBER, dist.GroupMember.NON_GROUP_MEMBER):
            return False
    elif isinstance(process_group, dist.ProcessGroup) or (
        hasattr(process_group, "collect") and hasattr(process_group, "allreduce")
    ):
        return True
    raise TypeError(
        "process_group must be None, a communicator of localsgd, or a group of "
        f"torch.distributed, got {process_group!r}"
    )


def of_host(comm: Communicator) -> Communicator:
    """The workers on this rank's host. Collective, unless there is only one host."""
    topology = comm.topology
    return comm if len(topology.hosts) == 1 else comm.split(topology.host_of[comm.rank])


def carried(comm: Communicator) -> Set[str]:
    """The types of devices that can average directly; equal on all ranks."""
    whole = _whole(comm)
    if whole is None:
        return frozenset()
    # For example "cpu:gloo,cuda:nccl".
    config = dict(entry.split(":") for entry in dist.get_backend_config(whole).split(","))
    return {kind for kind, backend in BACKENDS.items() if config.get(kind) == backend}


def device_group(comm: Communicator, kind: str) -> dist.ProcessGroup:
    """The torch group that averages between devices of a type. The first call is collective.

    Its ranks are those of ``comm``, in the same order.

    Args:
        kind: a type of device from ``carried``.
    """
    whole = _whole(comm)
    assert whole is not None and isinstance(comm, Group)
    if comm.size == whole.size():
        return whole
    made = _MADE.setdefault(comm, {})
    if kind not in made:
        ranks = dist.get_process_group_ranks(whole)
        made[kind] = dist.new_group(
            [ranks[rank] for rank in comm.transport.ranks],  # type: ignore[attr-defined]
            backend=BACKENDS[kind],
            use_local_synchronization=True,
        )
    return made[kind]


def _connected(process_group: dist.ProcessGroup | None) -> Group:
    from localsgd.torch.comm.process_group import GlooTransport

    if process_group is None:
        raise ValueError("process_group must be initialized: call init_process_group first")
    if process_group in _INHERITED:
        raise RuntimeError(
            "process_group belongs to the process that forked this one, and cannot be used here"
        )
    known = _CONNECTED.get(process_group)
    if known is None or known.closed:
        for destroyed in _CONNECTED.keys() - dist.distributed_c10d._world.pg_map.keys():
            del _CONNECTED[destroyed]
        # LOCALSGD_HOSTS describes all ranks; the hosts of a smaller group are detected.
        hosts = os.environ.get("LOCALSGD_HOSTS") if process_group is dist.group.WORLD else None
        if launcher() == "torchrun":
            take_rank()
        known = communication.connect(GlooTransport.over(process_group), hosts=hosts or None)
        _CONNECTED[process_group] = known
    return known


def _whole(comm: Communicator) -> dist.ProcessGroup | None:
    """The torch group by which these workers, or those they were split from, are connected."""
    # Workers of several ranks, a subclass, average on the host.
    if not dist.is_available() or type(comm) is not Group:
        return None
    from localsgd.torch.comm.process_group import GlooTransport

    transport = comm.transport
    return transport.given if isinstance(transport, GlooTransport) else None


def _forget_connections() -> None:
    if dist.is_available() and dist.is_initialized():
        assert dist.group.WORLD is not None
        _INHERITED.add(dist.group.WORLD)
        _INHERITED.update(_CONNECTED)
        end_copy_early()
        mark_copy()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_connections)
