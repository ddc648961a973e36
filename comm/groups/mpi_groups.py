"""The groups for a program's own communicators of mpi4py. Importing this module starts MPI.

A group sends over a duplicate of the communicator, so its messages never mix with the program's.
It is stored as an MPI attribute of the original, so MPI reports when the program frees that.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any
from weakref import WeakValueDictionary

from ..communicator import Communicator
from ..machine.cores import share_cores
from ..topology import HostsLike, Topology
from ..transports import current_group
from ..transports.mpi import MpiTransport
from ..transports.mpi_ending import (
    Shutdown,
    end_the_job_on_errors,
    end_together,
    free_unused,
    wait_at_the_end,
)
from ..transports.mpi_library import FAULT_TOLERANT, MPI, Program
from ..transports.tcp import allow_connections
from ..waiting import Patience, UnknownRanks, Waiter, launcher, take_rank
from ..waiting.leaving import open_groups
from .connect import connect
from .conversion import MpiInThreadsError
from .group import Group
from .nonmember import NON_MEMBER
from .world import world


@dataclass(frozen=True)
class _Duplicate:
    """Our copy of a program's communicator, and the group of all its ranks."""

    comm: MPI.Intracomm
    group: Group
    shutdown: Shutdown

    def close(self) -> None:
        """Closes the group and those that were split from it. It does not wait for other ranks."""
        if self.shutdown.has_begun:
            return
        for group in open_groups():
            if isinstance(group, Group) and getattr(group.transport, "comm", None) is self.comm:
                group.close()
        self.shutdown.has_begun = True
        free_unused()


_KEY = MPI.Comm.Create_keyval(delete_fn=lambda comm, key, duplicate: duplicate.close())
# The program's communicators by their ids. After ``Free``, they equal ``COMM_NULL``.
_USED: WeakValueDictionary[int, MPI.Comm] = WeakValueDictionary()


def group_of(comm: Any) -> Communicator:
    """The group with the ranks of a communicator; the first call is collective among them."""
    if current_group() is not None:
        raise MpiInThreadsError(
            "workers that are threads cannot use a communicator of mpi4py, which connects "
            "processes: pass the comm that your function got"
        )
    if MPI.Is_finalized():
        raise RuntimeError("comm cannot be used after MPI.Finalize(): call that after training")
    Program.uses_mpi = True
    is_launched = launcher() == "MPI"
    if comm == MPI.COMM_WORLD and (is_launched or comm.Get_size() == 1):
        return world()
    if FAULT_TOLERANT:
        raise ValueError(
            "with --fault-tolerant, the only communicator of mpi4py that works is COMM_WORLD: "
            "for some of the ranks, use world().split(color)"
        )
    if is_launched:
        take_rank()
    _guard_the_job()
    if comm == MPI.COMM_NULL:
        if id(comm) in _USED:
            raise ValueError("comm was freed: call Free() after the last training with it")
        return NON_MEMBER
    _USED[id(comm)] = comm
    if comm.Is_inter():
        raise TypeError("comm must be an Intracomm of mpi4py, got an Intercomm: pass comm.Merge()")
    duplicate: _Duplicate | None = comm.Get_attr(_KEY)
    if duplicate is None or duplicate.group.closed:
        duplicate = _connect(MPI.Intracomm(comm))
        comm.Set_attr(_KEY, duplicate)
    return duplicate.group


@cache
def _guard_the_job() -> None:
    """Lets an error or an exit code of this process end the job, also without ``world()``."""
    end_the_job_on_errors()
    wait_at_the_end()


def _connect(original: MPI.Intracomm) -> _Duplicate:
    free_unused()
    allow_connections(original.Get_size())
    ranks = range(original.Get_size())
    others = [rank for rank in ranks if rank != original.Get_rank()]
    unknown = UnknownRanks(original.Get_rank(), "has not passed comm to localsgd", lambda _: None)
    comm, request = original.Idup()
    Waiter(Patience.of_job(), unknown).until(request.Test, lambda: others)
    comm.Set_errhandler(MPI.ERRORS_RETURN)
    transport = MpiTransport(comm, ranks, announced=[])
    shutdown = end_together(lambda: transport)
    world_ranks = _world_ranks(comm)
    group = connect(transport, hosts=_given_hosts(world_ranks), world_ranks=world_ranks)
    share_cores(len(group.topology.neighbours(group.rank)))
    return _Duplicate(comm, group, shutdown)


def _world_ranks(comm: MPI.Intracomm) -> Sequence[int] | None:
    """The members' ranks in ``COMM_WORLD``; None if some have another one, as after ``Spawn``."""
    members = comm.Get_group()
    ranks = members.Translate_ranks()
    members.Free()
    return None if MPI.UNDEFINED in ranks else ranks


def _given_hosts(world_ranks: Sequence[int] | None) -> HostsLike | None:
    """The hosts of these ranks according to ``LOCALSGD_HOSTS``, which describes the whole job."""
    layout = os.environ.get("LOCALSGD_HOSTS")
    if not layout or world_ranks is None:
        return None
    return Topology.parse(layout, MPI.COMM_WORLD.Get_size()).restrict(world_ranks).hosts
