"""Converts the ``process_group`` argument of ``localsgd.torch`` to a communicator.

It can be None for all workers, a communicator of localsgd or mpi4py, or a group of
torch.distributed.
"""

from __future__ import annotations

import atexit
import os
from typing import cast
from weakref import WeakSet

import torch.distributed as dist

from localsgd import comm as communication
from localsgd.checks import workers_of
from localsgd.comm import NON_MEMBER, Communicator
from localsgd.comm.groups.conversion import CommLike, is_mpi_comm
from localsgd.comm.groups.group import Group
from localsgd.comm.groups.nonmember import NonMember
from localsgd.comm.machine.cores import share_cores
from localsgd.comm.transports import current_group
from localsgd.comm.waiting import Patience, end_copy_early, launcher, mark_copy, take_rank
from localsgd.torch.distributed.ending import wait_for_gloo
from localsgd.torch.distributed.own_backend import OwnGroup

type ProcessGroup = CommLike | dist.ProcessGroup | int | None

# A destroyed group stays here until the next one connects, so that rounds and checkpoints in the
# background can finish after ``destroy_process_group``.
_CONNECTED: dict[dist.ProcessGroup, Group] = {}
# Groups inherited from the process that forked this one; their connections cannot be used here.
_INHERITED: WeakSet[dist.ProcessGroup] = WeakSet()
# The default groups that ``world`` has started, whose backend the program has not chosen.
_STARTED: WeakSet[dist.ProcessGroup | None] = WeakSet()


def world() -> Communicator:
    """Returns the group of all workers of this job. The first call is collective.

    Under ``localsgd run`` or ``mpirun`` these are the MPI processes. Otherwise they are the default
    group of torch.distributed, which is started with gloo if the program runs under ``torchrun``
    and has not started it. Any other process, including those that a rank starts, is a group of
    one. ``LOCALSGD_HOSTS`` can override which ranks share a host.

    ``LOCALSGD_DEADLINE_S`` and ``LOCALSGD_ON_LATE`` say how long ranks wait for each other. The
    collectives of frameworks have half an hour under MPI, and under ``torchrun`` the timeout of
    ``init_process_group``.

    Raises:
        RuntimeError: if another process already has this process's rank.
    """
    if current_group() is not None or launcher() == "MPI" or not dist.is_available():
        return communication.world()
    if not dist.is_initialized():
        if launcher() != "torchrun":
            return communication.world()
        take_rank()
        dist.init_process_group("gloo", init_method="localsgd://")
        _STARTED.add(dist.group.WORLD)
    if dist.group.WORLD in _INHERITED:
        return communication.world()
    return connect_group(dist.group.WORLD)


def has_world() -> bool:
    """Whether it is settled which workers ``world`` returns, and how they are connected."""
    return current_group() is not None or launcher() == "MPI" or dist.is_initialized()


def communicator(process_group: ProcessGroup) -> Communicator:
    """Returns the communicator for a ``process_group``. The first call for each is collective.

    Args:
        process_group: None for ``world()``, a communicator, or a group of torch.distributed. If
            this rank is not in that group, the result is ``NON_MEMBER``.

    Raises:
        TypeError: for anything else.
        RuntimeError: for a group of the process from which this one was forked.
    """
    if not is_mpi_comm(process_group) and not has_this_rank(process_group):
        return NON_MEMBER
    if isinstance(process_group, dist.ProcessGroup):
        return connect_group(process_group)
    return workers_of(world() if process_group is None else cast(Communicator, process_group))


def as_torch_world(comm: Communicator) -> dist.ProcessGroup | None:
    """torch's default group, if the program has started it with these workers; else None."""
    if current_group() is not None or not (dist.is_available() and dist.is_initialized()):
        return None
    group = dist.group.WORLD
    if group is None or group in _STARTED or group in _INHERITED:
        return None
    return group if (group.rank(), group.size()) == (comm.rank, comm.size) else None


def either(comm: ProcessGroup, process_group: ProcessGroup) -> ProcessGroup:
    """The argument that was given; raises TypeError if both were."""
    if comm is not None and process_group is not None:
        raise TypeError("comm and process_group are two names for the workers, got both")
    return process_group if comm is None else comm


def has_this_rank(process_group: ProcessGroup) -> bool:
    """Whether this rank is in a ``process_group``; not collective.

    Raises:
        TypeError: for anything that is not a ``process_group``.
    """
    if process_group is None:
        return True
    if is_mpi_comm(process_group):
        return bool(process_group)
    if isinstance(process_group, int | NonMember):
        if process_group in (NON_MEMBER, dist.GroupMember.NON_GROUP_MEMBER):
            return False
    elif isinstance(process_group, dist.ProcessGroup) or (
        hasattr(process_group, "collect") and hasattr(process_group, "allreduce")
    ):
        return True
    raise TypeError(
        "process_group must be None, a communicator of localsgd or mpi4py, or a group of "
        f"torch.distributed, got {process_group!r}"
    )


def of_host(comm: Communicator) -> Communicator:
    """The workers on this rank's host. Collective, unless there is only one host."""
    topology = comm.topology
    return comm if len(topology.hosts) == 1 else comm.split(topology.host_of[comm.rank])


def chosen_backend(comm: Communicator, kind: str) -> str | None:
    """The backend by which workers average on devices of a type; None if they use the host.

    It is that of the program's group of torch.distributed, or without one, torch's default.
    """
    group = _given(comm) or dist.group.WORLD
    if group is None or group in _STARTED:
        name = dist.Backend.default_device_backend_map.get(kind)
    else:
        # For example "cpu:gloo,cuda:nccl".
        name = dict(it.split(":") for it in dist.get_backend_config(group).split(",")).get(kind)
    # These copy through the host themselves.
    return None if name in ("gloo", "mpi") else name


def connect_group(
    process_group: dist.ProcessGroup | None, deadline_s: float | None = None
) -> Group:
    """The communicator of a group; a new one has this deadline, unless the user has set one."""
    from localsgd.torch.distributed.gloo_transport import GlooTransport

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
        if isinstance(process_group, OwnGroup):
            known = _CONNECTED[process_group] = process_group.new_communicator()
            return known
        # LOCALSGD_HOSTS describes all ranks; the hosts of a smaller group are detected.
        hosts = os.environ.get("LOCALSGD_HOSTS") if process_group is dist.group.WORLD else None
        if launcher() == "torchrun":
            take_rank()
        deadline_s = Patience.of(None, None).deadline_s or deadline_s
        transport = GlooTransport.over(process_group)
        known = communication.connect(transport, hosts=hosts or None, deadline_s=deadline_s)
        _CONNECTED[process_group] = known
        share_cores(len(known.topology.neighbours(known.rank)))
    return known


def _given(comm: Communicator) -> dist.ProcessGroup | None:
    """The torch group that connects these workers, unless there is none or it was destroyed."""
    from localsgd.torch.distributed.gloo_transport import GlooTransport

    transport = comm.transport if isinstance(comm, Group) else None
    if isinstance(transport, GlooTransport):
        return transport.given if transport.given in dist.distributed_c10d._world.pg_map else None
    return None


def _forget_connections() -> None:
    if dist.is_available() and dist.is_initialized():
        assert dist.group.WORLD is not None
        _INHERITED.add(dist.group.WORLD)
        _INHERITED.update(_CONNECTED)
        end_copy_early()
        mark_copy()


atexit.register(wait_for_gloo)
os.register_at_fork(after_in_child=_forget_connections)
